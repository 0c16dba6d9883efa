"""Checks that a user's state machine is deterministic, for `dwcp.testing.check_determinism`.

Every member of a cluster runs the machine, so all members must get the same results. trial.py runs
the commands once. check.py starts several such runs, and compares their results.
"""
