"""`dwcp sim`: run simulated clusters, each determined by its seed; campaigns; planted bugs."""

from __future__ import annotations

import secrets
import shutil
import subprocess
import sys
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING

import click

from dwcp_cli.common.options import Duration
from dwcp_cli.common.output import OUTPUT, RESULT, serialize, show, table
from dwcp_cli.common.progress import progress
from dwcp_cli.diagnostics.predict import SITES_FILE, show_predictions
from dwcp_cli.examples import add_examples

if TYPE_CHECKING:
    from dwcp.wire.records import Protocol
    from dwcp_sim.bugs.bug_hunt import HuntResult
    from dwcp_sim.campaign import FailedRun
    from dwcp_sim.explore.search import SearchResult
    from dwcp_sim.run import Report
    from dwcp_sim.scenario import Scenario

REPLICAS = click.Choice([str(n) for n in (1, *range(3, 14))])
PROTOCOL = click.Choice(["pbft", "raft"])
SITES = click.option("--sites", is_flag=True, help="Simulate sites, of which one may be hostile.")
ANSWERS = click.option(
    "--answers", is_flag=True, help="Simulate forged answers and false accusations."
)
EXAMPLES = {
    "sim": ["--seed 7", "--seed 7 --shrink"],
    "sim campaign": ["--seconds 60", "--sites", "--answers"],
    "sim explore": ["--long"],
    "sim latency": [""],
    "sim planted": [""],
    "sim predict": ["-f sites.yaml"],
}


def commit() -> str:
    """The commit of the source tree this runs from, or `unknown` outside one."""
    if shutil.which("git") is None:
        return "unknown"
    process = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"],
        capture_output=True,
        text=True,
        check=False,
    )
    return process.stdout.strip() or "unknown"


@click.group(
    name="sim", invoke_without_command=True, short_help="Run the simulator, or replay a seed."
)
@click.option("--seed", type=int, help="The run's seed (default: a new one).")
@click.option(
    "--count", default=1, show_default=True, help="Number of runs, with consecutive seeds."
)
@click.option("--replicas", type=REPLICAS, help="Number of members (default: chosen by the seed).")
@click.option("--operations", default=20, show_default=True, help="Client operations in a run.")
@click.option("--protocol", type=PROTOCOL, help="The first protocol (default: chosen by the seed).")
@click.option("--faults", help="Use only these of the seed's faults, such as 0,2, or none.")
@click.option("--liars", help="Use only these liars, such as 0:silent,3:twins, or none.")
@click.option("--calm", is_flag=True, help="Use good network links from the start.")
@click.option("--shrink", is_flag=True, help="Find the smallest run that fails in the same way.")
@SITES
@ANSWERS
@OUTPUT
@click.pass_context
def sim(
    context: click.Context,
    seed: int | None,
    count: int,
    replicas: str | None,
    operations: int,
    protocol: Protocol | None,
    faults: str | None,
    liars: str | None,
    calm: bool,
    shrink: bool,
    sites: bool,
    answers: bool,
    output: str,
) -> None:
    """Simulate a cluster with faults and liars, and check every step of the real engine.

    The simulator is not in the wheel or the image: it needs a checkout, and `make setup`.
    """
    if context.invoked_subcommand is not None:
        return
    from dwcp_sim.campaign import attempt, replay, scenarios
    from dwcp_sim.shrink import calm as calmed

    began_s = time.monotonic()
    first = secrets.randbits(32) if seed is None else seed
    n = _size(replicas, sites=sites, answers=answers)
    scenario_of = scenarios(sites=sites, answers=answers)
    runs: list[Report] = []
    for run_seed in range(first, first + count):
        scenario = _restricted(scenario_of(run_seed, n, operations, protocol), faults, liars)
        scenario = calmed(scenario) if calm else scenario
        click.echo(f"replay: {replay(scenario, n, protocol)}  # at {commit()}", err=True)
        result = attempt(scenario)
        if isinstance(result, str):
            _fail(scenario, result, n, protocol, shrink=shrink)
            sys.exit(1)
        runs.append(result)
        click.echo(serialize(asdict(result), output) if output != "table" else _line(result))
    if count > 1:
        summary = _summary(runs) | {"seconds": round(time.monotonic() - began_s, 1)}
        click.echo(serialize(summary, output) if output != "table" else _sentence(summary))


def _size(replicas: str | None, *, sites: bool, answers: bool) -> int | None:
    if sites and answers:
        raise click.UsageError("use either --sites or --answers")
    if (sites or answers) and replicas in ("1", "3"):
        raise click.UsageError("with --sites or --answers, --replicas must be at least 4")
    return int(replicas) if replicas else None


def _restricted(scenario: Scenario, faults: str | None, liars: str | None) -> Scenario:
    from dwcp_sim.liars.registry import LIARS

    known = {*LIARS, *scenario.liars.values()}
    try:
        if faults is not None:
            kept = [] if faults == "none" else [int(at) for at in faults.split(",")]
            scenario = replace(scenario, faults=tuple(scenario.faults[at] for at in kept))
        if liars is not None:
            pairs = [] if liars == "none" else [one.split(":") for one in liars.split(",")]
            scenario = replace(scenario, liars={int(m): lie for m, lie in pairs})
    except (ValueError, IndexError):
        raise click.UsageError(
            "--faults takes numbers below the seed's count of faults, like 0,2; --liars takes "
            "pairs like 0:silent,3:twins; both take none"
        ) from None
    unknown = sorted(set(scenario.liars.values()) - known)
    strangers = [m for m in scenario.liars if not 0 <= m < scenario.n]
    if unknown or strangers:
        raise click.UsageError(
            f"--liars: members are 0 to {scenario.n - 1}, lies are {', '.join(sorted(LIARS))}"
        )
    if (sites := scenario.sites) and any(sites.owners[m] != sites.suspect for m in scenario.liars):
        members = [m for m, site in enumerate(sites.owners) if site == sites.suspect]
        raise click.UsageError(f"--liars: the members of this seed's hostile site are {members}")
    if not scenario.is_tolerated:
        trusting = "" if scenario.trust == "Byzantine" else " and no liar"
        raise click.UsageError(
            f"members {sorted(scenario.faulty)} would be faulty, and {scenario.n} replicas allow "
            f"{scenario.tolerated}{trusting}: leave faults or liars out"
        )
    return scenario


def _fail(
    scenario: Scenario, what: str, n: int | None, protocol: Protocol | None, *, shrink: bool
) -> None:
    from dwcp_sim.campaign import replay
    from dwcp_sim.shrink import shrink as shrunk

    click.echo(f"seed {scenario.seed}: {what}", err=True)
    if shrink:
        scenario, what = shrunk(scenario, what)
        click.echo(f"shrunk: {what}", err=True)
    click.echo(f"replay: {replay(scenario, n, protocol)}", err=True)


def _line(report: Report) -> str:
    return (
        f"seed {report.seed}: {report.protocol}, n={report.n}, "
        f"{report.operations} operations answered, "
        f"{report.executed} entries final, {report.views} views, {report.crashes} crashes, "
        f"faults {', '.join(report.faults) or 'none'}, liars {', '.join(report.liars) or 'none'}, "
        f"{report.epochs} epochs, {report.virtual_ms} virtual ms"
    )


def _summary(runs: list[Report]) -> dict[str, object]:
    return {
        "runs": len(runs),
        "violations": 0,
        "with_view_changes": sum(one.views > 1 for one in runs),
        "with_crashes": sum(one.crashes > 0 for one in runs),
        "with_liars": sum(bool(one.liars) for one in runs),
        "entries_final": sum(one.executed for one in runs),
        "steps": sum(one.steps for one in runs),
        "commit": commit(),
    }


def _sentence(summary: dict[str, object]) -> str:
    return ", ".join(f"{name.replace('_', ' ')} {value}" for name, value in summary.items())


@sim.command()
@click.option("--seconds", type=Duration(0), default="60s", show_default=True, help="Time limit.")
@click.option("--seed", type=int, help="The first seed (default: a new one).")
@click.option("--replicas", type=REPLICAS, help="Number of members (default: chosen by the seed).")
@click.option("--operations", default=20, show_default=True, help="Client operations in a run.")
@click.option("--write", type=click.Path(path_type=Path), help="Write the summary to this page.")
@click.option("--protocol", type=PROTOCOL, help="The first protocol (default: chosen by the seed).")
@click.option("--short", is_flag=True, help="4 members, one crash or silent leader, no liars.")
@SITES
@ANSWERS
@OUTPUT
def campaign(
    seconds: float,
    seed: int | None,
    replicas: str | None,
    operations: int,
    write: Path | None,
    protocol: Protocol | None,
    short: bool,
    sites: bool,
    answers: bool,
    output: str,
) -> None:
    """Simulate one run after another until the time limit.

    Also counts the rare events that the source code names. A campaign of at least 5,000 runs fails
    if one of them never happened.
    """
    if short and (sites or answers or write or replicas or protocol or operations != 20):
        raise click.UsageError("--short can only be combined with --seconds and --seed")
    from dwcp_sim.campaign import campaign as run
    from dwcp_sim.campaign import write_summary
    from dwcp_sim.events import RUNS_MIN

    first = secrets.randbits(32) if seed is None else seed
    n = _size(replicas, sites=sites, answers=answers)
    began_s = time.monotonic()
    begun_at = commit()

    def failed(failure: FailedRun) -> None:
        click.echo(f"seed {failure.seed}: {failure.description}", err=True)
        click.echo(f"replay: {failure.replay}", err=True)

    def enough(runs: int) -> bool:
        return runs > 0 and time.monotonic() - began_s >= seconds

    with progress("simulating", seconds):
        summary = run(
            first,
            enough,
            failed,
            n,
            operations,
            protocol,
            brief=short,
            sites=sites,
            answers=answers,
        )
    spent_s = time.monotonic() - began_s
    shown = asdict(summary) | {
        "seconds": round(spent_s, 1),
        "runs_per_minute": round(60 * summary.runs / spent_s) if spent_s else 0,
        "commit": begun_at,
    }
    if output != "table":
        click.echo(serialize(shown, output))
    else:
        rare = shown.pop("by_event")
        counts = shown.pop("answers")
        click.echo(_sentence(shown | counts))
        rarest_first = sorted(rare.items(), key=lambda event: event[1])
        rows = [(name, f"{runs:,}") for name, runs in rarest_first]
        click.echo(table(("event", "runs"), rows, right_from=1))
    if write is not None:
        page = write.read_text()
        page = write_summary(page, summary, spent_s, begun_at, sites=sites, answers=answers)
        write.write_text(page)
    is_complete = not (short or sites or answers or n or protocol) and summary.runs >= RUNS_MIN
    if is_complete and summary.never:
        click.echo(f"never happened in {summary.runs} runs: {'; '.join(summary.never)}", err=True)
    sys.exit(1 if summary.violations or (is_complete and summary.never) else 0)


@sim.command()
@click.option("--only", multiple=True, help="Test only this bug. Can be repeated.")
@click.option(
    "--seconds", type=Duration(0), default="5m", show_default=True, help="The limit for each bug."
)
@click.option(
    "--write",
    type=click.Path(path_type=Path),
    help="Write the table to this page. With --only, write only these rows.",
)
@RESULT
def planted(only: tuple[str, ...], seconds: float, write: Path | None) -> None:
    """Put known bugs into the engine, one at a time, and check that the simulator finds each."""
    from dwcp_sim.bugs.bug_hunt import hunt, write_table
    from dwcp_sim.bugs.planted_bugs import PLANTED

    unknown = sorted(set(only) - set(PLANTED))
    if unknown:
        raise click.UsageError(f"no planted bug {unknown[0]!r}: they are {', '.join(PLANTED)}")
    results: list[HuntResult] = []
    bug_s = 0.0

    def is_late() -> bool:
        return time.monotonic() - bug_s > seconds

    for name in only or PLANTED:
        bug_s = time.monotonic()
        with progress(f"bug {len(results) + 1} of {len(only or PLANTED)}", seconds, at_most=True):
            caught = hunt(PLANTED[name], is_late)
        caught = replace(caught, seconds=round(time.monotonic() - bug_s, 2))
        results.append(caught)
    rows = [
        (
            "caught" if one.caught else "NOT CAUGHT",
            f"{one.seconds:.1f}",
            one.seeds,
            one.name,
            one.failure or PLANTED[one.name].description,
        )
        for one in results
    ]
    headings = ("result", "seconds", "seeds", "bug", "details")
    show([asdict(one) for one in results], table(headings, rows))
    if write is not None:
        write.write_text(write_table(write.read_text(), results, commit(), add=bool(only)))
    sys.exit(0 if all(one.caught for one in results) else 1)


@sim.command()
@click.option("--write", type=click.Path(path_type=Path), help="Write the results to this folder.")
@RESULT
def latency(write: Path | None) -> None:
    """Print how long a write takes over long distances, and how many messages it costs."""
    from dwcp_sim.measurements import costs
    from dwcp_sim.measurements.latency import rows
    from dwcp_sim.measurements.latency_page import picture
    from dwcp_sim.measurements.latency_page import table as markdown
    from dwcp_sim.page import rewritten

    with progress("simulating"):
        latencies = rows()
        counted = costs.rows()
    spent = costs.table(counted)
    if write is None:
        each = [
            {"n": n, "load": load, "protocol": protocol, **asdict(cost)}
            for (n, load, protocol), cost in counted.items()
        ]
        show(
            {"latency": list(map(asdict, latencies)), "costs": each},
            f"{markdown(latencies)}\n\n{spent}",
        )
        return
    page = write / "latency.md"
    text = rewritten(page.read_text(), "latency", markdown(latencies))
    page.write_text(rewritten(text, "costs", spent))
    (write / "latency.svg").write_text(picture(latencies))


@sim.command()
@SITES_FILE
@RESULT
def predict(file: Path) -> None:
    """Compare `dwcp links predict` with the real engine, simulated over the same links."""
    from dwcp_sim.measurements.calibration import measure_sites_ms

    show_predictions(file, measure_sites_ms)


@sim.command()
@click.argument("scenes", nargs=-1)
@click.option("--long", "at_length", is_flag=True, help="Use each scene's larger limits.")
@click.option("--depth", type=click.IntRange(1), help="Maximum visible steps in a row.")
@click.option("--delays", type=click.IntRange(0), help="Maximum disturbances in a run.")
@click.option("--states", type=click.IntRange(1), help="Maximum states of the cluster.")
@OUTPUT
def explore(
    scenes: tuple[str, ...],
    at_length: bool,
    depth: int | None,
    delays: int | None,
    states: int | None,
    output: str,
) -> None:
    """Try every order in which messages can arrive, within limits that are printed.

    Without SCENES, explores all of them. With --long this takes some minutes.
    """
    from dwcp_sim.explore.scenes import SCENES
    from dwcp_sim.explore.scenes import explore as run

    unknown = sorted(set(scenes) - set(SCENES))
    if unknown:
        raise click.UsageError(f"no scene {unknown[0]!r}: they are {', '.join(SCENES)}")
    broken = False
    for name in scenes or SCENES:
        began_s = time.monotonic()
        bound = SCENES[name].long if at_length else SCENES[name].short
        bound = replace(
            bound,
            depth_max=depth or bound.depth_max,
            delays_max=bound.delays_max if delays is None else delays,
            states_max=states or bound.states_max,
        )
        with progress(f"exploring {name}"):
            result = run(name, bound)
        broken = broken or bool(result.violation)
        if output != "table":
            seconds = round(time.monotonic() - began_s, 1)
            click.echo(serialize(asdict(result) | {"seconds": seconds, "commit": commit()}, output))
        else:
            click.echo(f"{name}: {SCENES[name].description}\n  {_explored(result)}")
    sys.exit(1 if broken else 0)


def _explored(result: SearchResult) -> str:
    """Summarize an exploration, or list the inputs that lead to a violation."""
    bound = result.bound
    limit = f"{bound.states_max} states, {bound.depth_max} steps, {bound.delays_max} disturbances"
    end = "all of it" if result.complete else "all within the bound"
    end = end if result.exhausted else "not all within the bound"
    counts = (
        f"{result.states} states, {result.transitions} transitions, depth {result.depth}; "
        f"{result.member_states} states of members, {result.steps} steps of the engine, "
        f"{result.messages} inputs; {result.epochs} epochs, {result.final} entries final; "
        f"bound {limit}: {end}"
    )
    if not result.violation:
        return counts
    return "\n  ".join((counts, f"BROKEN: {result.violation}, after", *result.trace))


add_examples("sim", sim, EXAMPLES)
