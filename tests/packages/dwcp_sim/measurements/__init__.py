"""Measures latency, message counts and the choice of mode and leader in virtual time."""
