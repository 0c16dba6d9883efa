"""The replicated log and its related data structures, which PBFT and Raft share.

The package has the log itself, the votes and certificates for its entries, and the pool of waiting
requests. Both protocols use the same log, so a cluster can switch between them without converting
any data.
"""
