"""Quorum sizes, and what f+1 members agree on. All other code uses these functions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from typing import TypeVar

T = TypeVar("T", bound=Hashable)


def faults(n: int) -> int:
    """f, the number of members that may lie: (n - 1) / 3, rounded down.

    Castro and Liskov 1999, §2.
    """
    assert n >= 1, f"a cluster has members, got n={n}"
    return (n - 1) // 3


def liars(n: int, trust: str = "Byzantine") -> int:
    """The number of members that may lie: f under Byzantine trust, 0 under Crash trust.

    Raises ValueError if `trust` is neither.
    """
    if trust == "Byzantine":
        return faults(n)
    if trust == "Crash":
        return 0
    raise ValueError(f"trust is {trust!r}: use Byzantine or Crash")


def quorum(n: int, trust: str = "Byzantine") -> int:
    """The number of votes that decide. Any two quorums share at least one honest member.

    Byzantine: (n + f) // 2 + 1, so that two quorums share f + 1 members. This is 2f + 1 if n = 3f +
    1, but for n = 5, 6, 8, 9, 11 or 12, 2f + 1 votes would not be enough. Crash: a majority. Either
    way, the honest members can form a quorum alone. Raises ValueError if `trust` is neither.
    """
    if trust == "Byzantine":
        return (n + faults(n)) // 2 + 1
    if trust == "Crash":
        return n // 2 + 1
    raise ValueError(f"trust is {trust!r}: use Byzantine or Crash")


def agreed_values(claims: Iterable[T], f: int) -> list[T]:
    """The values that more than f members claim, and so at least one honest member.

    Pass each value at most once for each member, and only what the member has signed.
    """
    return [value for value, count in Counter(claims).items() if count > f]


def agreed_highest(claims: Iterable[T], f: int, default: T) -> T:
    """The highest value that more than f members reach, or `default` if too few claim one.

    Liars cannot raise it above the claims of all honest members. Pass one claim for each member.
    """
    ascending = sorted(claims)  # type: ignore[type-var]
    return ascending[-1 - f] if len(ascending) > f else default
