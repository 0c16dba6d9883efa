"""The consensus rules that PBFT and Raft share.

Each rule is a function that works on a replica's consensus state (`Core`). The main modules are:

- `proposals` creates and checks log entries.
- `tally` counts the votes.
- `evidence` proves that a member has lied.
- `election_store` and `adoption` fetch the certificates and entries for a new view.
- `collection` deletes old entries after a checkpoint.
"""
