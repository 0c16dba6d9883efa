"""Data with a cluster version that is too old is refused, with the way across, and stays as it is.

The sites in the fixtures of 0.3.0 were stopped before their version rose, so they have version 1.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from contextlib import closing
from copy import deepcopy
from pathlib import Path

import pytest
from click.testing import CliRunner

from dwcp_cli.group import dwcp
from dwcp_operator.local.layout import open_layout
from dwcp_protocol.messages.constants import CLUSTER_VERSION_MIN
from dwcp_protocol.messages.records import PREVIOUS_RELEASE, old_version_problem
from dwcp_replica.durable.datadir import DataDirectory
from dwcp_replica.durable.faults import ForeignDirectory
from dwcp_replica.durable.version_marker import marked_version, marker_name
from support.cli.local import local_cluster
from support.kube.simulated.world import World
from support.stored_data import OLD_SITES, RAISED, content_of, unpacked, unpacked_sites

TOO_OLD = CLUSTER_VERSION_MIN - 1
REFUSAL = old_version_problem(TOO_OLD)
(BACKUP,) = OLD_SITES.glob("sites-backup/*.dwcpbackup")


@pytest.fixture
def paris(tmp_path: Path) -> Iterator[Path]:
    """A site's directory, which must be exactly as it was after the test."""
    root = unpacked_sites(OLD_SITES, tmp_path)[0]
    before = content_of(root)
    yield root
    assert content_of(root) == before


def refusal_of(*words: object) -> str:
    done = CliRunner().invoke(dwcp, list(map(str, words)), catch_exceptions=False)
    assert done.exit_code != 0, done.output
    return done.output


def test_the_refusal_names_the_way_across() -> None:
    assert PREVIOUS_RELEASE in REFUSAL


@pytest.mark.parametrize(
    "line", ["up --detach", "restart", "status", "scale --replicas 7", "recover --yes"]
)
def test_commands_refuse_the_directory(paris: Path, line: str) -> None:
    assert REFUSAL in refusal_of(*shlex.split(line), "--data", paris)


def test_a_member_refuses_its_volume(paris: Path) -> None:
    with pytest.raises(ForeignDirectory, match=f"{REFUSAL}.* replace it"):
        DataDirectory.open(
            paris / "members/ledger-paris-0", name="ledger-paris-0", cluster="ledger"
        )


def test_no_backup_is_made_from_the_volume(paris: Path, tmp_path: Path) -> None:
    options = ("--volumes", paris / "members", "--data", paris, "--to", tmp_path)
    assert REFUSAL in refusal_of("backup", "create", *options)


def test_the_backup_is_refused(paris: Path) -> None:
    assert REFUSAL in refusal_of("backup", "verify", BACKUP, "--data", paris)


def test_a_member_that_missed_the_raise_does_not_keep_the_others_from_starting(
    tmp_path: Path,
) -> None:
    root = unpacked(RAISED, tmp_path)
    (root / "members/quickstart-0" / marker_name(CLUSTER_VERSION_MIN)).unlink()
    assert open_layout(root).file.name == "quickstart"


def test_a_new_member_can_restart_while_it_is_still_at_an_old_genesis(tmp_path: Path) -> None:
    with closing(DataDirectory.open(tmp_path, name="demo-4", cluster="demo")) as directory:
        directory.note_version(TOO_OLD)
    DataDirectory.open(tmp_path, name="demo-4", cluster="demo").close()
    assert marked_version(tmp_path) == CLUSTER_VERSION_MIN


@pytest.mark.thorough
def test_the_operator_leaves_running_members_with_the_old_version_alone() -> None:
    with closing(World()) as world:
        world.converge()
        pods = deepcopy(world.kube.all("pods"))
        world.members.begin_epoch(version=TOO_OLD)
        world.edit(image="dwcp:new")
        world.run(20)
        assert REFUSAL in world.messages
        assert world.kube.all("pods") == pods

        world.members.begin_epoch(version=CLUSTER_VERSION_MIN)
        world.converge()


@pytest.mark.slow
def test_a_raised_cluster_starts_and_grows_although_its_operator_knows_only_the_genesis(
    tmp_path: Path,
) -> None:
    with local_cluster(unpacked(RAISED, tmp_path)) as cluster:
        (cluster.root / "epochs.msgpack").unlink()
        cluster.ok("up", "--detach")
        cluster.ok("admin replace", "quickstart-0")
        cluster.settle()
        assert "quickstart-4" in cluster.names()
        assert cluster.here("get", "colour") == "colour\nblue\n"
