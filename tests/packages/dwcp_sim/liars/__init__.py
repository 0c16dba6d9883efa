"""The ways in which simulated members lie."""
