"""Lets time pass for a KeyStore without a cluster: its only member votes exactly on time."""

from __future__ import annotations

from dwcp.wire.reports import LeaseVote
from dwcp_replica.store.kv.keystore import KeyStore


def pass_time(store: KeyStore, now_ms: int) -> None:
    store.advance(now_ms)
    leases = store.leases
    ends = sorted(
        (one.stamp_ms + one.ttl * 1000, id_, one.ttl, (one.renewal, id_))
        for id_, one in leases.items()
    )
    expired = tuple(renewal for end_ms, _, _, renewal in ends if end_ms <= now_ms)
    halfway = tuple(renewal for end_ms, _, ttl, renewal in ends if end_ms - ttl * 500 <= now_ms)
    if halfway:
        sequence = 1 + sum(voter.sequence for voter in leases.voters().values())
        leases.vote(b"", LeaseVote(sequence, 1, now_ms, expired, halfway))
