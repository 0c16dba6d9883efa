"""The process of one replica. Only this package owns an event loop.

The consensus engine does no I/O. The I/O code, which talks to the disk, peers and clients, knows
nothing about consensus. This package connects the engine to the I/O code.

Start reading at process.py. Then see engine/runner.py for the order in which a replica writes to
disk, sends messages and executes requests.
"""
