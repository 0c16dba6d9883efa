"""The process of one replica. Only this package owns an event loop.

The consensus engine does no I/O, and the code for the disk, peers and clients knows nothing of
consensus. This package connects the two. Start reading at process.py. engine/runner.py explains
the order of writing, sending and executing.
"""
