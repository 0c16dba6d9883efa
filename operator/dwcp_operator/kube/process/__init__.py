"""Runs the operator as a process: options, leader election, reconcile loops and watches.

The operator's event handlers, in handlers.py, call into this package.
"""
