"""Runs the consensus engine, which does no I/O of its own.

This package checks incoming messages and feeds them to the engine. It then does what the engine
asks for: it writes to disk, sends messages and executes log entries.
"""
