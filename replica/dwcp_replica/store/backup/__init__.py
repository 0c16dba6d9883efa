"""Writes, verifies and restores backups: the replicated state, and the documents beside it."""
