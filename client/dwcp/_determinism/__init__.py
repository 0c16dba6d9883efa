"""Finds out whether a state machine is deterministic (`dwcp.testing.check_determinism`)."""
