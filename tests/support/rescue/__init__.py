"""Accidents and rescues in a row, on a local cluster of real processes."""
