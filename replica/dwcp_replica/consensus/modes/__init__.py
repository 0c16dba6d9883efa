"""Chooses the protocol and the leader that best fit the measured network.

The protocol depends on the cluster's mode. For example, Datacenter mode runs Raft, which sends
fewer messages. Internet mode runs PBFT, which needs fewer round trips than DWCP's Raft. (To
tolerate lying members, DWCP adds a second round of votes to Raft.)

- `meter` measures one link.
- `reach` combines the links of one replica into a report on how well it reaches a quorum.
- `decide` computes the mode from the reports of all replicas.
- `predict` and `placement` compute how fast operations would be under each leader.

Every replica computes the mode from the same reports, and must get the same result. The functions
here therefore depend only on their arguments.
"""
