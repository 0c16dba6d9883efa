"""Checks the guarantees during a simulated run."""
