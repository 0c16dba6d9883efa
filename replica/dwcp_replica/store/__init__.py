"""The replicated state machine: keys with their history, and client sessions.

It is deterministic. The same batches in the same order give the same results and the same digest in
every process and on every platform. It uses no clock, no random numbers and no I/O: the time comes
from the batches.
"""
