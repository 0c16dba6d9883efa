"""Helps applications test their use of DWCP.

This module is a pytest plugin. Its fixture `dwcp_cluster` provides a real cluster. The module also
offers `check_determinism`, for custom state machines.

pytest loads the plugin in every project that has DWCP installed, so slow imports are delayed until
they are needed. The cluster runs in separate processes. It is therefore not affected if a test
patches functions or freezes the clock.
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
    """Check that a state machine would produce the same answers and writes on every member.

    The commands run in several new processes. These processes differ in their clock, hash seed,
    environment and order of execution. The check covers only the current platform, and only the
    code paths that your commands reach.

    Args:
        machine: Your subclass of `Machine`.
        commands: The commands, in order. Each is either `bytes` or a tuple `(bytes, Moment)`.
        versions: The machine's versions to check. The default is all versions. For each version,
            the check calls `migrate` and then runs all commands.

    Raises:
        AssertionError: If a result differs, or the machine raises an unexpected exception. The
            message has the command, both results and the likely cause.
    """
    from dwcp._determinism.check import check

    check(machine, list(commands), machine.versions if versions is None else versions)


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the plugin's settings."""
    parser.addini("dwcp_manifest", "A DWCPCluster manifest for the test cluster.", "paths")
    parser.addini("dwcp_variable", "The environment variable for the test cluster's directory.")


# This hook must run before pytest-django imports the application. `hookwrapper` ensures this,
# because wrappers run before all plain hooks. `trylast` makes this hook the last of the wrappers.
# By then pytest has begun to capture output, so the cluster's output is captured too.
@pytest.hookimpl(hookwrapper=True, trylast=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> Iterator[None]:
    """Point the environment variable named by `dwcp_variable` at the test cluster.

    This must happen early, because the application may create its client when it is imported.
    """
    if variable := early_config.getini("dwcp_variable"):
        os.environ[variable] = str(_empty_cluster(early_config))
    yield


def pytest_collection_finish(session: pytest.Session) -> None:
    """Abort the run if the environment variable does not point at the test cluster."""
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
    """Print the warnings about ignored fields in the manifest.

    We do not use `warnings.warn`, because that would make a run with `-W error` fail.
    """
    for warning in config.stash.get(_WARNINGS, []):
        terminalreporter.write_line(warning, yellow=True)


@pytest.fixture
def dwcp_cluster(pytestconfig: pytest.Config) -> Path:
    """The directory of an empty DWCP cluster. Pass it to `Client.from_directory`."""
    return _empty_cluster(pytestconfig)


def _empty_cluster(config: pytest.Config) -> Path:
    from dwcp.directory import read_directory
    from dwcp.sync import _reset_clients

    if _PROCESS not in config.stash:
        config.stash[_PROCESS] = _start(config)
    if _DIRECTORY in config.stash:
        # Clients from earlier tests keep local copies of shared documents. Reset these clients, or
        # they would upload their copies again after we empty the cluster.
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
        # The cluster needs these paths to import a custom state machine.
        env={**os.environ, "PYTHONPATH": os.pathsep.join(paths)},
        # A signal to pytest's process group must not kill the child before it has cleaned up.
        start_new_session=True,
    )
    # Send an explicit "stop". Closing the pipe would not be enough, because a process that a test
    # has forked may still hold the pipe open.
    config.add_cleanup(lambda: process.communicate(b"stop\n"))  # type: ignore[arg-type]
    return process
