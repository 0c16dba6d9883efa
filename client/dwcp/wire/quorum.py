"""How many members must agree. Clients and replicas take all quorum sizes from this module.

Under *Crash* trust, members may fail but never lie, and a quorum is a majority. Under *Byzantine*
trust, some members may also lie:

    members             4  5  6  7  8  9  10  11  12  13
    may lie (f)         1  1  1  2  2  2   3   3   3   4
    may be down (d)     1  1  2  2  2  3   3   3   4   4

Answers are correct while at most f members lie, however many are down. The cluster makes progress
while at most d members are faulty in all: a liar can stay silent, so it counts as one of the d.

To believe something, ask f+1 members: one of them is honest. If members that are down, cut off or
behind could give the same answer, ask d+1: one of them works. Never wait for more than a quorum.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable
from typing import Final, TypeVar

T = TypeVar("T", bound=Hashable)

SIZES: Final = {"Byzantine": tuple(range(4, 14)), "Crash": (1, 3, 5)}
"""The possible numbers of members, by trust."""


def size_problem(n: int, trust: str = "Byzantine") -> str | None:
    """Why a cluster cannot have n members, or None. The text continues a sentence about n."""
    advice = "1, 3 or 5" if trust == "Crash" else "4 to 13"
    return None if n in SIZES[trust] else f"is not possible with {trust} trust: use {advice}"


def faults(n: int) -> int:
    """f, the number of members that may lie: (n - 1) / 3, rounded down.

    See Castro and Liskov 1999, §2. n may be 0 while the members are not known yet.
    """
    # Three members remain if four organizations evict one of them. One of the three may still lie,
    # so f stays 1, and a quorum needs all three.
    return 1 if n == 3 else max(0, n - 1) // 3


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
    return (n + liars(n, trust)) // 2 + 1


def down_max(n: int, trust: str = "Byzantine") -> int:
    """d, the number of members that may be down while the others still form a quorum."""
    return max(0, n - quorum(n, trust))


def faulty_max(n: int, trust: str = "Byzantine") -> int:
    """The number of members that may lie or be down. Any larger group has a working member.

    This is d, except for three members with Byzantine trust.
    """
    return max(liars(n, trust), down_max(n, trust))


def agreed_values(claims: Iterable[T], f: int) -> list[T]:
    """The values that more than f members claim, and so at least one honest member.

    Pass each value at most once for each member, and only what the member has signed.
    """
    return [value for value, count in Counter(claims).items() if count > f]


def agreed_highest(claims: Iterable[T], f: int, default: T) -> T:
    """The (f+1)-th highest claim, or `default` if there are not that many claims.

    Liars cannot raise it above the claims of all honest members. Pass one claim for each member.
    """
    ascending = sorted(claims)  # type: ignore[type-var]
    return ascending[-1 - f] if len(ascending) > f else default
