"""Raft (Ongaro 2014), extended with signed votes so that it stays safe if some members lie.

Raft is one of the two protocols that can order the log. The other is PBFT.

Each term belongs to one member, `EpochRecord.primary(term)`, like a view in PBFT. A member can be a
candidate only in its own terms. An entry's term therefore shows who must have signed the entry, and
votes are never split between candidates. Roles change as follows:

- A follower that hears no leader for a random time asks whether it would be elected (pre-vote). If
  a quorum agrees, the follower becomes a candidate.
- A candidate becomes the leader when it has a quorum of matching votes. These votes form the
  election certificate.
- A member becomes a follower again when it moves to a higher term or restarts. A leader also steps
  down if no quorum answers it.

Each vote names the last entry of the candidate's log. The new leader appends an empty entry to that
log, and sends the empty entry together with the election certificate. A follower whose log differs
first collects the leader's entries, up to and including the empty entry. Only then does the
follower change its own log, in one step.

Followers send their signed acks only to the leader. A quorum of acks forms a prepared certificate.
If the cluster is configured to tolerate only crashes, the entry can now be executed. If members may
lie, a second round is needed. The leader sends the prepared certificate to the followers, and they
confirm it with a *cert-ack*. A quorum of cert-acks makes the entry final, which means safe to
execute.

An ack is sent as PBFT's `Prepare` message, and a cert-ack as PBFT's `Commit`. Both protocols can
thus use the same code to count votes and detect lies. `Append` carries entries to a follower, and
the answer, `Appended`, is used for flow control (progress.py).

Examples in comments assume four members, at most one liar, and a quorum of three. "Ongaro 2014" is
the Raft dissertation. epochs.md and engine.md are in docs/design.
"""
