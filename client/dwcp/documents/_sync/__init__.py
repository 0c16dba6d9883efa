"""Keeps a client's documents in sync with the members."""
