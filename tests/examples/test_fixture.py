"""The fixture `dwcp_cluster`, in the test runs of applications."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from dwcp_operator.local.control import wait_gone
from support.cli.local import QUICKSTART
from support.pages import BLOCK, DOCS
from support.venvs import install, pip
from tools.release import build_wheel

EXAMPLES = QUICKSTART.parent
EMPTY_EACH_TIME = """
import os, dwcp, pytest

client = dwcp.Client.from_directory(os.environ["APP_DWCP"])

@pytest.mark.parametrize("turn", range(4))
async def test_empty(dwcp_cluster, turn):
    assert str(dwcp_cluster) == os.environ["APP_DWCP"]
    assert client.record.settings.machine.name == "ledger:Ledger"
    assert (await client.document_settings()).rules
    async with dwcp.Client.from_directory(dwcp_cluster, key_file="clients/reader.key") as reader:
        assert await reader.get("public/a") is None
        with pytest.raises(dwcp.Refused):
            await reader.put("key", "value")
    keys = await client.range(prefix="")
    assert (keys.count, keys.revision) == (0, 1)
    assert not (await client.leases()).ids
    assert not (await client.list_documents()).names
    doc = client.doc("notes")
    await doc.synced()
    assert doc.view() == {}

    await client.put("log/1", "value")
    with pytest.raises(dwcp.Refused, match="append-only"):
        await client.delete("log/1")
    await client.put("key", "value", lease=(await client.lease_grant(ttl_s=600)).id)
    with doc.edit() as edit:
        edit.increment("count")
    await doc.safe()
"""
KILLED = """
import os, pathlib, psutil

def test_killed(dwcp_cluster):
    pids = [str(child.pid) for child in psutil.Process().children(recursive=True)]
    pathlib.Path("started").write_text("\\n".join([str(dwcp_cluster), *pids]))
    os.killpg(0, 9)
"""
FRAMEWORK = """
import os, pytest

@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests():
    global directory
    directory = os.environ["APP_DWCP"]
"""
USES_THE_FRAMEWORK = """
import framework

def test_directory(dwcp_cluster):
    assert framework.directory == str(dwcp_cluster)
"""
USES_THE_LEDGER = """
import dwcp

def test_ledger(dwcp_cluster):
    with dwcp.SyncClient.from_directory(dwcp_cluster) as client:
        client.put("log/1", "value")
        assert client.record.settings.machine.name == "ledger:Ledger"
"""


def run_pytest(folder: Path, *arguments: str) -> str:
    env = {key: value for key, value in os.environ.items() if not key.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "dwcp", *arguments],
        cwd=folder,
        env=env,
        capture_output=True,
        text=True,
        process_group=0,
        timeout=100,
        check=False,
    )
    return done.stdout + done.stderr


def write_project(folder: Path, machine: str) -> None:
    (folder / "test_app.py").write_text(EMPTY_EACH_TIME)
    (folder / "pytest.ini").write_text(
        "[pytest]\nasyncio_mode = auto\ndwcp_variable = APP_DWCP\ndwcp_manifest = cluster.yaml\n"
        "pythonpath = src\n"
    )
    (folder / "cluster.yaml").write_text(
        f"{QUICKSTART.read_text()}  machine: {{name: '{machine}', version: 1}}\n"
        "  documents: {strategies: [{strategy: Manual}]}\n  appendOnly: [log/]\n"
        "  clients:\n  - {name: default, read: [''], write: [''], admin: true, audit: true}\n"
        "  - {name: reader, read: [public/]}\n"
    )
    (folder / "src").mkdir()
    shutil.copy(EXAMPLES / "ledger.py", folder / "src")


@pytest.mark.slow
def test_the_shops_own_tests_pass(tmp_path: Path) -> None:
    folder = shutil.copytree(EXAMPLES / "shop", tmp_path / "shop")
    output = run_pytest(folder, "-W", "error")
    assert "= 3 passed in" in output, output


@pytest.mark.slow
@pytest.mark.parametrize(("scope", "workers"), [("function", "2"), ("session", "0")])
def test_each_test_of_each_worker_starts_empty(tmp_path: Path, scope: str, workers: str) -> None:
    write_project(tmp_path, "ledger:Ledger")
    option = f"asyncio_default_test_loop_scope={scope}"
    output = run_pytest(tmp_path, "-p", "asyncio", "-p", "xdist", "-n", workers, "-o", option)
    assert "= 4 passed in" in output, output


@pytest.mark.slow
def test_a_machine_that_cannot_be_imported_is_named(tmp_path: Path) -> None:
    write_project(tmp_path, "legder:Ledger")
    output = run_pytest(tmp_path)
    assert "No module named 'legder'" in output, output


@pytest.mark.slow
def test_a_killed_pytest_leaves_no_process_and_no_file(tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(KILLED)
    run_pytest(tmp_path)
    directory, *pids = (tmp_path / "started").read_text().splitlines()
    assert len(pids) == 2
    left = [process for process in psutil.process_iter() if str(process.pid) in pids]
    assert wait_gone(left, time.monotonic() + 30)
    assert not Path(directory).exists()


def test_a_plugin_that_loads_the_settings_gets_the_test_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("APP_DWCP", "real")
    (tmp_path / "framework.py").write_text(FRAMEWORK)
    (tmp_path / "test_app.py").write_text(USES_THE_FRAMEWORK)
    output = run_pytest(tmp_path, "-p", "framework", "-o", "dwcp_variable=APP_DWCP")
    assert "= 1 passed in" in output, output


@pytest.mark.slow
def test_no_test_runs_after_the_variable_was_overwritten(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text("import os\nos.environ['APP_DWCP'] = 'real'\n")
    (tmp_path / "test_app.py").write_text("def test_nothing(): pass\n")
    output = run_pytest(tmp_path, "-o", "dwcp_variable=APP_DWCP")
    assert "APP_DWCP no longer names the test cluster" in output, output
    assert "no tests ran" in output, output


@pytest.mark.slow
def test_the_ignored_fields_of_a_manifest_are_listed(tmp_path: Path) -> None:
    fields = "  gateway: {users: {secretName: people}}\n  storage: {size: 2Gi}\n  quota: 300Mi\n"
    (tmp_path / "cluster.yaml").write_text(QUICKSTART.read_text() + fields)
    (tmp_path / "test_app.py").write_text("def test_nothing(dwcp_cluster): pass\n")
    output = run_pytest(tmp_path, "-W", "error", "-o", "dwcp_manifest=cluster.yaml")
    assert "= 1 passed in" in output, output
    assert "spec.gateway is ignored by the pytest fixture" in output
    assert output.count("is ignored") == 1


@pytest.fixture(scope="module")
def application(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with only the client, and with libraries that are too old for the servers."""
    folder = tmp_path_factory.mktemp("application")
    install(folder / "venv", build_wheel(folder), "protobuf==3.20.3", "click==7.1.2")
    return folder / "venv"


def run_applications_pytest(application: Path, folder: Path, *servers: Path) -> str:
    """Run pytest in the activated environment. The `servers` come later on PATH."""
    (libraries,) = application.glob("lib/*/site-packages")
    variables = {
        "PATH": os.pathsep.join(map(str, [application / "bin", *servers])),
        "PYTHONPATH": os.pathsep.join(map(str, [folder / "src", libraries])),
    }
    # Before 6.2.5, pytest cannot rewrite asserts on the versions of Python that we support.
    command = [application / "bin/python", "-m", "pytest", "--assert=plain"]
    done = subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, timeout=100, check=False
    )
    return done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("version", ["5.4.3", "6.2.5", "7.0.1"])
def test_an_old_pytest_runs_tests_that_do_not_use_dwcp(
    application: Path, tmp_path: Path, version: str
) -> None:
    pip(application, "install", "--no-compile", f"pytest=={version}")
    (tmp_path / "test_other.py").write_text("def test_other(): pass\n")
    output = run_applications_pytest(application, tmp_path)
    assert "plugins: dwcp" in output, output
    assert "= 1 passed" in output, output


@pytest.mark.slow
@pytest.mark.parametrize("version", ["6.1.0", pytest.__version__], ids=["oldest", "locked"])
def test_the_servers_can_be_installed_apart(
    application: Path, tmp_path: Path, version: str
) -> None:
    pip(application, "install", "--no-compile", f"pytest=={version}")
    write_project(tmp_path, "ledger:Ledger")
    (tmp_path / "test_app.py").write_text(USES_THE_LEDGER)
    output = run_applications_pytest(application, tmp_path)
    assert "pipx install --force '.[server]'" in output, output

    output = run_applications_pytest(application, tmp_path, Path(sys.executable).parent)
    assert "= 1 passed" in output, output


def test_the_plugin_imports_nothing_else_of_ours(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text(
        "import sys\n"
        "def test_other():\n"
        "    assert {m for m in sys.modules if m[:4] == 'dwcp'} == {'dwcp', 'dwcp.testing'}\n"
    )
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload", "-p", "dwcp"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "= 1 passed" in done.stdout, done.stdout


@pytest.mark.lint
def test_the_guide_shows_the_shops_code() -> None:
    source = "".join(path.read_text() for path in EXAMPLES.glob("shop/[a-z]*.*"))
    _, services = (DOCS / "how-to/python.md").read_text().split("## Web services and workers")
    blocks = BLOCK.findall(services)
    assert blocks
    assert not [code for _, code in blocks if code not in source]
