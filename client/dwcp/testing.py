"""For an application's tests: a pytest plugin with a real cluster, and a check of state machines.

pytest imports this module in every project that has DWCP installed, so it imports little. The
cluster runs in other processes, which a test's patches and frozen clocks don't reach.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from importlib.metadata import entry_points
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from dwcp.machine import Machine, Moment

_DIRECTORY: Final = pytest.StashKey[Path]()
_WARNINGS: Final = pytest.StashKey[list[str]]()
_PROCESS: Final = pytest.StashKey[subprocess.Popen[bytes]]()


def check_determinism(
    machine: type[Machine],
    commands: Iterable[bytes | tuple[bytes, Moment]],
    versions: Iterable[int] | None = None,
) -> None:
    """Check that a state machine answers and writes the same on every member.

    The commands run in several new processes that differ in their clock, hash seed, environment
    and earlier commands. Only the code that these commands reach is checked, on this platform.

    Args:
        machine: Your subclass of `Machine`.
        commands: The commands, in order. To choose a command's `Moment`, give a pair.
        versions: Each of these migrates the records, and then runs all commands. By default, all.

    Raises:
        AssertionError: If a result differs, or the machine raises an unexpected exception. The
            message has the command, both results and the likely cause.
    """
    from dwcp._determinism.check import check

    check(machine, list(commands), machine.versions if versions is None else versions)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the plugin's settings."""
    parser.addini("dwcp_manifest", "A DWCPCluster with the settings of dwcp_cluster.", "paths")
    parser.addini("dwcp_variable", "An environment variable to set to dwcp_cluster's directory.")


# A wrapper runs before all plain hooks, such as pytest-django's, in whichever order plugins load.
# As the last wrapper, it runs once pytest captures output, which then includes the member's.
@pytest.hookimpl(hookwrapper=True, trylast=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Iterator[None]:
    """Set the variable before anything imports the application, which may create its client."""
    if variable := early_config.getini("dwcp_variable"):
        os.environ[variable] = str(_empty_cluster(early_config))
    yield


def pytest_collection_finish(session: pytest.Session) -> None:
    """Run no test if the application may have got the directory of a real cluster."""
    variable = session.config.getini("dwcp_variable")
    if not variable:
        return
    if _DIRECTORY not in session.config.stash:
        raise pytest.UsageError(
            f"DWCP's plugin was loaded too late to set {variable}: add `-p dwcp` to addopts"
        )
    if os.environ.get(variable) != str(session.config.stash[_DIRECTORY]):
        raise pytest.UsageError(
            f"{variable} no longer names the test cluster, so tests could write to a real one: "
            "do not overwrite it in conftest.py, in another plugin or from a .env file"
        )


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Name the manifest's ignored fields. Python's warnings would fail a run with `-W error`."""
    for warning in config.stash.get(_WARNINGS, []):
        terminalreporter.write_line(warning, yellow=True)


@pytest.fixture
def dwcp_cluster(pytestconfig: pytest.Config) -> Path:
    """The directory of an empty DWCP cluster, for `from_directory`."""
    return _empty_cluster(pytestconfig)


def _empty_cluster(config: pytest.Config) -> Path:
    from dwcp.directory import read_directory
    from dwcp.sync import _reset_clients

    if _PROCESS not in config.stash:
        config.stash[_PROCESS] = _start(config)
    if _DIRECTORY in config.stash:
        # Clients of earlier tests would otherwise send their documents to the emptied cluster.
        _reset_clients(read_directory(config.stash[_DIRECTORY]).genesis.record)
    process = config.stash[_PROCESS]
    if process.poll() is None and process.stdin and process.stdout:
        # The process answers with any warnings about the manifest, and then with the directory.
        process.stdin.write(b"reset\n")
        while (line := process.stdout.readline()).startswith(b"dwcp_manifest:"):
            config.stash.setdefault(_WARNINGS, []).append(line.decode().rstrip())
        if line:
            return config.stash.setdefault(_DIRECTORY, Path(os.fsdecode(line[:-1])))
    raise pytest.UsageError("the DWCP cluster did not start: see its first error on stderr")


def _start(config: pytest.Config) -> subprocess.Popen[bytes]:
    from dwcp.extras import SERVER_EXTRA_MISSING, has_server_extra

    if not has_server_extra():
        raise pytest.UsageError(SERVER_EXTRA_MISSING)
    module = entry_points(group="dwcp.testing")["cluster"].module
    # Older versions of pytest have not added `pythonpath` to sys.path yet.
    paths = [*map(str, config.getini("pythonpath")), *sys.path]
    process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
        [sys.executable, "-P", "-m", module, *config.getini("dwcp_manifest")],
        bufsize=0,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},  # for a state machine
        start_new_session=True,  # a signal for pytest's group must not prevent the cleanup
    )
    # Closing the pipe would not do: a child that a test has forked may still have it open.
    config.add_cleanup(lambda: process.communicate(b"stop\n"))  # type: ignore[arg-type]
    return process
