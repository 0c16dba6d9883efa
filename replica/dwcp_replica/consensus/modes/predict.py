"""Predicts how long an operation takes, by adding up the one-way delays of each protocol's rounds.

In each round, the protocol waits for the vote that completes a quorum. All times are in
milliseconds. `delay_ms[i][j]` is the one-way delay from i to j (0 on the diagonal). `costs` is the
time that a replica needs in a round besides the network: to write to disk before it votes, and to
process messages.

    PBFT              5 delays: client > primary > backups > prepares > commits > replies
    Raft, Byzantine   7 delays: client > leader > followers > acks > prepared certificate
                                > cert-acks > final certificate > replies
    Raft, Crash       4 delays: client > leader > followers > acks > reply
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from dwcp.wire.quorum import liars, quorum

Matrix = Sequence[Sequence[float]]
Protocol = Literal["pbft", "raft"]
FITTING_STEPS: Final = 20
"""Each step halves the error. These are enough to go from seconds to microseconds."""


@dataclass(frozen=True, slots=True)
class Costs:
    """The time that a replica needs in each round besides the network, in milliseconds."""

    persist_ms: float = 0.0
    handle_ms: float = 0.0

    @property
    def vote_ms(self) -> float:
        """The time from receiving a message to sending the vote for it."""
        return self.persist_ms + self.handle_ms


@dataclass(frozen=True, slots=True)
class Prediction:
    """The predicted time of an operation under a protocol and a leader.

    - `commit_ms`: from the leader's proposal until f+1 replicas have executed it (Crash trust: the
      leader)
    - `leader_ms`: the same until the leader has executed it, which the leader can measure itself
    - `answer_ms`: from the client's request until the client has enough answers, or None without a
      client
    """

    protocol: Protocol
    leader: int
    commit_ms: float
    leader_ms: float
    answer_ms: float | None


def kth(values: Sequence[float], k: int) -> float:
    """The k-th smallest value. k starts at 1."""
    return sorted(values)[k - 1]


def executed_ms(
    protocol: Protocol, leader: int, delay_ms: Matrix, trust: str, costs: Costs
) -> list[float]:
    """When each replica executes an entry that `leader` proposes at time 0."""
    n = len(delay_ms)
    q = quorum(n, trust)
    proposed = [0.0 if i == leader else delay_ms[leader][i] + costs.handle_ms for i in range(n)]
    if protocol == "pbft":
        return _two_rounds(proposed, leader, delay_ms, q, costs)
    acked = [at + costs.persist_ms for at in proposed]
    committed = kth([acked[i] + delay_ms[i][leader] for i in range(n)], q) + costs.handle_ms
    if trust == "Crash":
        return [committed + delay_ms[leader][i] for i in range(n)]
    certified = committed + costs.persist_ms
    cert_acked = [
        certified if i == leader else committed + delay_ms[leader][i] + costs.vote_ms
        for i in range(n)
    ]
    final = kth([cert_acked[i] + delay_ms[i][leader] for i in range(n)], q) + costs.handle_ms
    return [final + delay_ms[leader][i] for i in range(n)]


def _two_rounds(
    proposed: list[float], leader: int, delay_ms: Matrix, q: int, costs: Costs
) -> list[float]:
    """PREPARE and COMMIT, each sent from all replicas to all others."""
    n = len(proposed)
    voted = [at + costs.persist_ms for at in proposed]
    prepared = []
    for i in range(n):
        # the primary votes by signing the proposal
        votes = [proposed[i] if j == leader else voted[j] + delay_ms[j][i] for j in range(n)]
        prepared.append(max(kth(votes, q), proposed[i]) + costs.vote_ms)
    return [
        max(kth([prepared[j] + delay_ms[j][i] for j in range(n)], q), prepared[i]) + costs.handle_ms
        for i in range(n)
    ]


def predict(
    protocol: Protocol,
    leader: int,
    delay_ms: Matrix,
    *,
    trust: str = "Byzantine",
    costs: Costs | None = None,
    client_ms: Sequence[float] | None = None,
) -> Prediction:
    """Predict the time of an operation under `leader`.

    `client_ms` are the client's delays to each replica. Raises ValueError if a delay is missing or
    negative, and for PBFT under Crash trust.
    """
    n = len(delay_ms)
    check_matrix(delay_ms, client_ms)
    if protocol == "pbft" and trust != "Byzantine":
        raise ValueError("PBFT is for Byzantine trust: use raft, or trust Byzantine")
    executed = executed_ms(protocol, leader, delay_ms, trust, costs or Costs())
    # Under Crash trust the leader's answer is enough. Otherwise, f liars must not be able to fake
    # it.
    enough = liars(n, trust) + 1
    answering = [leader] if trust == "Crash" else range(n)
    commit_ms = kth([executed[i] for i in answering], enough)
    answer_ms = None
    if client_ms is not None:
        back = kth([executed[i] + client_ms[i] for i in answering], enough)
        answer_ms = client_ms[leader] + (costs or Costs()).handle_ms + back
    return Prediction(protocol, leader, commit_ms, executed[leader], answer_ms)


def site_answers_ms(protocol: Protocol, leader: int, delay_ms: Matrix) -> list[float]:
    """The `answer_ms` of a client beside each replica, with Byzantine trust and no costs."""
    executed = executed_ms(protocol, leader, delay_ms, "Byzantine", Costs())
    enough = liars(len(delay_ms), "Byzantine") + 1
    answers_ms = []
    for client_ms in delay_ms:
        replies_ms = [at + back for at, back in zip(executed, client_ms, strict=True)]
        answers_ms.append(client_ms[leader] + kth(replies_ms, enough))
    return answers_ms


def fitted_costs(
    protocol: Protocol, leader: int, delay_ms: Matrix, trust: str, measured_ms: float
) -> Costs:
    """Estimate the current processing time of a message, if a commit takes `measured_ms`.

    The rest of the time is due to the network. Disk writes are included in the result.
    """
    low_ms = 0.0
    high_ms = max(0.0, measured_ms)
    for _ in range(FITTING_STEPS):
        middle_ms = (low_ms + high_ms) / 2
        costs = Costs(handle_ms=middle_ms)
        if executed_ms(protocol, leader, delay_ms, trust, costs)[leader] > measured_ms:
            high_ms = middle_ms
        else:
            low_ms = middle_ms
    return Costs(handle_ms=low_ms)


def work_per_round(protocol: Protocol, n: int) -> float:
    """Messages and signatures that an average member processes in one round, with Byzantine trust.

    If members share processors, a round takes time in proportion to this. Under both protocols a
    member checks two quorums of signatures for an entry. Under PBFT it also gets two votes from
    every other member, in three rounds. Under Raft it gets about four messages, in four rounds.
    """
    messages, rounds = (2 * (n - 1), 3) if protocol == "pbft" else (4, 4)
    return (messages + 2 * quorum(n, "Byzantine")) / rounds


def check_matrix(delay_ms: Matrix, client_ms: Sequence[float] | None) -> None:
    """Raise ValueError unless all delays are present and none is negative."""
    n = len(delay_ms)
    if any(len(row) != n for row in delay_ms):
        raise ValueError(f"the delays of {n} replicas need {n} rows of {n} numbers")
    if any(value < 0 for row in delay_ms for value in row) or any(v < 0 for v in client_ms or ()):
        raise ValueError("a delay is negative: give milliseconds, 0 or more")
    if client_ms is not None and len(client_ms) != n:
        raise ValueError(f"the client has {len(client_ms)} delays for {n} replicas")


def ranking(
    protocol: Protocol,
    delay_ms: Matrix,
    *,
    trust: str = "Byzantine",
    costs: Costs | None = None,
    client_ms: Sequence[float] | None = None,
) -> list[Prediction]:
    """All possible leaders, the fastest first (by answer with a client, otherwise by commit)."""
    predictions = [
        predict(protocol, leader, delay_ms, trust=trust, costs=costs, client_ms=client_ms)
        for leader in range(len(delay_ms))
    ]
    return sorted(
        predictions,
        key=lambda p: (p.commit_ms if p.answer_ms is None else p.answer_ms, p.leader),
    )
