"""Observes nodes for plan/placement.py, and turns its decisions into rules for the scheduler."""
