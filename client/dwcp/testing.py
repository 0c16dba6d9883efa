"""Helps applications test their use of DWCP.

This module is a pytest plugin. Its fixture `dwcp_cluster` provides a real cluster. The module also
offers `check_determinism`, for custom state machines.

pytest loads the plugin in every project that has DWCP installed. So slow imports are delayed until
they are needed, and the hooks use nothing that old versions of pytest lack, such as `config.stash`.
`lazy` would not delay an import, because pytest reads each name of a plugin. Annotations stay text,
because old versions would evaluate those of the hooks, and lack their types.

The command `dwcp pytest-fixture` runs the cluster. The cluster is therefore not affected if a test
patches functions or freezes the clock, and its libraries can be in another environment.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from dwcp_protocol.machine import Machine, Moment

_CLUSTERS: Final[dict[pytest.Config, _Cluster]] = {}
"""The cluster of each run of pytest that has asked for one."""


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
    parser.addini("dwcp_manifest", "A DWCPCluster manifest for the test cluster.", "args")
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
    cluster = _CLUSTERS.get(session.config)
    if cluster is None:
        raise pytest.UsageError(
            f"DWCP's plugin was loaded too late to set {variable}: add `-p dwcp` to addopts"
        )
    if os.environ.get(variable) != str(cluster.directory):
        raise pytest.UsageError(
            f"{variable} no longer names the test cluster, so tests could write to a real one: "
            "do not overwrite it in conftest.py, in another plugin or from a .env file"
        )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the warnings about ignored fields in the manifest.

    We do not use `warnings.warn`, because that would make a run with `-W error` fail.
    """
    if cluster := _CLUSTERS.get(terminalreporter.config):
        for warning in cluster.warnings:
            terminalreporter.write_line(warning, yellow=True)


@pytest.fixture
def dwcp_cluster(pytestconfig: pytest.Config) -> Path:
    """The directory of an empty DWCP cluster. Pass it to `Client.from_directory`."""
    return _empty_cluster(pytestconfig)


def _empty_cluster(config: pytest.Config) -> Path:
    if config not in _CLUSTERS:
        _CLUSTERS[config] = _Cluster(_command_options(config))
        config.add_cleanup(lambda: _CLUSTERS.pop(config).stop())
    return _CLUSTERS[config].reset()


class _Cluster:
    """Controls a running `dwcp pytest-fixture`."""

    def __init__(self, options: list[str]) -> None:
        self.directory: Path | None = None
        self.warnings: list[str] = []
        command, variables = _find_command()
        self._process = subprocess.Popen(  # noqa: S603 - our own command
            [*command, *options],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=variables,
            # A signal to pytest's process group must not kill the child before it has cleaned up.
            start_new_session=True,
        )

    def reset(self) -> Path:
        """Delete all data, and return the cluster's directory."""
        from dwcp.sync import _reset_clients
        from dwcp_runtime.files.client_directory import read_directory

        if self.directory is not None:
            # Clients from earlier tests keep local copies of shared documents. Reset these clients,
            # or they would upload their copies again after we empty the cluster.
            _reset_clients(read_directory(self.directory).genesis.record)
        process = self._process
        if process.poll() is None and process.stdin and process.stdout:
            # The process answers with any warnings about the manifest, and then with the directory.
            process.stdin.write(b"reset\n")
            while (line := process.stdout.readline()).startswith(b"dwcp_manifest:"):
                self.warnings.append(line.decode().rstrip())
            if line:
                self.directory = Path(os.fsdecode(line[:-1]))
                return self.directory
        raise pytest.UsageError("the DWCP cluster did not start: see its first error on stderr")

    def stop(self) -> None:
        """Stop the cluster, and wait until its files are deleted."""
        # Closing the pipe would not be enough, because a process that a test has forked may still
        # hold the pipe open.
        self._process.communicate(b"stop\n")


def _command_options(config: pytest.Config) -> list[str]:
    if not hasattr(config, "inipath"):
        raise pytest.UsageError("DWCP's test cluster needs pytest 6.1 or newer: upgrade pytest")
    folder = config.inipath.parent if config.inipath else config.invocation_params.dir
    options = [f"--file={folder / name}" for name in config.getini("dwcp_manifest")]
    return options + [f"--import-path={path}" for path in _application_paths(config)]


def _application_paths(config: pytest.Config) -> list[Path]:
    """The folders from which the tests import modules."""
    paths = [Path(entry).absolute() for entry in sys.path]
    # pytest 7 has not added this setting to sys.path yet, and pytest 6 does not have it.
    with suppress(ValueError):
        paths = [*config.getini("pythonpath"), *paths]
    # The cluster may run on another version of Python, which cannot use our standard library.
    standard_library = Path(os.__file__).parent
    return [path for path in paths if path != standard_library]


def _find_command() -> tuple[list[str], dict[str, str]]:
    """Return the first `dwcp pytest-fixture` that works, and its environment variables.

    We must try each one. An installation of only the client also has a `dwcp` command, which
    usually comes first on PATH.
    """
    for folder, variables in _program_folders():
        command = [str(folder / "dwcp"), "pytest-fixture"]
        with suppress(OSError):  # most folders have no `dwcp`
            trial = subprocess.run(  # noqa: S603 - our own command
                [*command, "--help"], env=variables, capture_output=True, check=False
            )
            if trial.returncode == 0:
                return command, variables
    raise pytest.UsageError(
        "the test cluster needs DWCP's servers, but no `dwcp` in this environment or on PATH can "
        "run `dwcp pytest-fixture`. In a clone of DWCP, run `pipx install --force '.[server]'`, "
        "or `pip install '.[server]'` to add the servers to this environment"
    )


def _program_folders() -> Iterator[tuple[Path, dict[str, str]]]:
    """Yield this environment's folder of programs and then those on PATH, with their variables."""
    yield Path(sysconfig.get_path("scripts")), dict(os.environ)
    # With these variables, another installation would import the application's libraries.
    variables = dict(os.environ)
    variables.pop("PYTHONPATH", None)
    variables.pop("PYTHONHOME", None)
    for folder in os.get_exec_path():
        yield Path(folder).absolute(), variables
