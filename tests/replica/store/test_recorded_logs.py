"""This code computes the same results and digests as the code that recorded the logs.

If a test here fails, old and new members would diverge: see docs/design/versions.md.
"""

from __future__ import annotations

from pathlib import Path
from typing import get_args

import pytest
from msgspec import msgpack

from dwcp_protocol.messages.audit import Detail
from dwcp_protocol.messages.constants import CLUSTER_VERSION, CLUSTER_VERSION_MIN
from dwcp_protocol.messages.operations import Operation, Result
from dwcp_protocol.messages.reasons import ADMISSION_ONLY, Reason
from support.logs import images
from support.logs.log import FOLDER, SUFFIX, files_in, first_difference, load
from support.logs.recorder import name_of
from support.logs.scenarios import SCENARIOS, random_log

CURRENT = files_in(FOLDER / str(CLUSTER_VERSION))


def as_parameter(path: Path) -> object:
    """`make test` replays one log of each version. The others are further cases."""
    is_quick = path.name == f"drawn{SUFFIX}"
    marks = [] if is_quick else [pytest.mark.thorough]
    return pytest.param(path, id=f"{path.parent.name}/{path.name}", marks=marks)


@pytest.mark.parametrize("path", [as_parameter(path) for path in files_in()])
def test_each_entry_has_its_recorded_results_and_digest(path: Path) -> None:
    assert first_difference(load(path)) is None, "see docs/design/versions.md"


@pytest.mark.parametrize("version", range(CLUSTER_VERSION_MIN, CLUSTER_VERSION + 1))
def test_the_edits_of_a_document_give_the_recorded_images(version: int) -> None:
    path = FOLDER / str(version) / images.FILE_NAME
    edits = msgpack.decode(path.read_bytes(), type=images.Edits)
    assert list(images.replay(edits.rounds)) == edits.expected


def test_the_logs_have_every_operation_result_and_reason() -> None:
    assert {path.name.removesuffix(SUFFIX) for path in CURRENT} == SCENARIOS.keys()
    recorded = {name for path in CURRENT for names in load(path).contents for name in names}
    existing = {name_of(kind, "operation") for kind in get_args(Operation)}
    existing |= {name_of(kind, "result") for kind in get_args(Result)}
    existing |= {f"reason {reason}" for reason in set(Reason) - ADMISSION_ONLY}
    existing |= {f"detail {detail}" for detail in Detail}
    assert recorded == existing, "add a scenario to tests/support/logs"


@pytest.mark.slow
@pytest.mark.parametrize("name", SCENARIOS)
def test_restarts_change_nothing_in_a_new_log(name: str) -> None:
    assert first_difference(random_log(1, name)) is None
