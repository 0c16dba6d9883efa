"""Bugs that are planted on purpose, to show that the simulator finds them."""
