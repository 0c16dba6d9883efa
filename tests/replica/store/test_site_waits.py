"""A backup suspects a leader that holds back other sites, and a hostile site cannot provoke it."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import count

import pytest
from msgspec.structs import replace

from dwcp.wire.envelope import Envelope
from dwcp.wire.sites import founding_record, sites_of
from dwcp_replica.store import Outcome
from dwcp_replica.store.leader_judge import SiteJudge
from support.replica.site_keys import NAMES, clients_of, sites_genesis

RECORD = sites_genesis()
LEADING, HOME, OTHER, HOSTILE = (clients_of(site)[0].public_key for site in NAMES)
NUMBERS = count()


def requests(client: bytes, how_many: int, size: int = 8) -> list[Envelope]:
    return [Envelope(client, next(NUMBERS).to_bytes(size), bytes(64)) for _ in range(how_many)]


class Backup:
    """Member 1, which follows member 0 and executes an entry every 100 ms."""

    def __init__(self, rtts_ms: Sequence[float | None] = (30, None, 30, 30)) -> None:
        self.record, self.now_ms, self.suspects, self.pool = RECORD, 0, False, set[bytes]()
        keys = [member.identity for member in RECORD.members]
        links = dict(zip(keys, rtts_ms, strict=True))
        self.judge = SiteJudge(lambda: keys[1], lambda: 0, links.get, self.pool.__contains__)

    def forward(self, batch: list[Envelope]) -> list[Envelope]:
        for one in batch:
            self.pool.add(one.digest())
            self.judge.forwarded(one, self.record, 0, self.now_ms)
        return batch

    def entry(self, new: Sequence[Envelope], repeated: Sequence[Envelope] = ()) -> None:
        self.now_ms += 100
        self.pool.difference_update(one.digest() for one in new)
        outcomes = [Outcome(r.digest(), r.client, 1, 1, 1, 1, b"", duplicate=False) for r in new]
        self.judge.executed(outcomes)
        verdict = self.judge.entry_ended([*new, *repeated], self.record, 0, self.now_ms)
        self.suspects |= verdict is not None

    def suspects_a_queue(
        self, client: bytes, new: Sequence[Envelope] = (), repeated: Sequence[Envelope] = ()
    ) -> bool:
        """30 requests of this client wait. Each entry has one of them, beside the given ones."""
        queue, self.suspects = self.forward(requests(client, 30)), False
        for _ in range(100):
            self.entry([queue.pop(0), *new], repeated)
            queue += self.forward(requests(client, 1))
        return self.suspects


def test_only_a_batch_that_other_sites_fill_excuses_a_queue() -> None:
    assert Backup().suspects_a_queue(OTHER)
    assert Backup().suspects_a_queue(OTHER, requests(LEADING, 511))
    assert not Backup().suspects_a_queue(LEADING)
    assert not Backup().suspects_a_queue(HOSTILE, requests(HOSTILE, 127))
    assert not Backup().suspects_a_queue(HOME, repeated=requests(HOSTILE, 1, 2**18))


def test_replays_excuse_no_queue_of_the_backups_own_site() -> None:
    assert Backup().suspects_a_queue(HOME, repeated=requests(OTHER, 127))
    assert not Backup().suspects_a_queue(HOSTILE, repeated=requests(HOSTILE, 127))


def test_the_longest_link_counts_but_not_that_to_the_leader() -> None:
    assert not Backup((30, None, 400, 1)).suspects_a_queue(HOME)
    assert Backup((400, None, 30, 30)).suspects_a_queue(HOME)


@pytest.mark.parametrize("is_settled", [False, True])
def test_quick_requests_do_not_hide_ignored_ones_unless_those_are_settled(is_settled: bool) -> None:
    backup = Backup()
    for _ in range(150):
        quick, ignored = backup.forward(requests(OTHER, 2))
        if is_settled:
            backup.pool.remove(ignored.digest())
        backup.entry([quick])
    assert backup.suspects != is_settled


def test_a_site_cannot_raise_the_tolerance_with_new_members() -> None:
    backup, sites = Backup(), sites_of(RECORD)
    assert sites is not None
    first, *others = sites.lists
    for epoch in range(8):
        member = replace(first.members[0].member, identity=epoch.to_bytes(32))
        listed = replace(first, members=(replace(first.members[0], member=member),))
        record = founding_record("test", sites.policy, [listed, *others])
        backup.record = replace(record, epoch=epoch)
        assert backup.suspects_a_queue(OTHER)
