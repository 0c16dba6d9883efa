"""The process of one replica: the one place that owns the event loop.

It connects the core, which does no I/O, to the disk, peers and clients, which do not know the
protocol. `engine` explains the order of writing, sending and executing.
"""
