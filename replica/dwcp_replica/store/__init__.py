"""The replicated state machine: keys with their history, and client sessions.

The store is deterministic. Its input is the log, in which each entry holds a batch of requests. The
same log gives the same results and the same state in every process and on every platform. The store
uses no random numbers, no I/O and no real clock: it takes the time from the log entries.
"""
