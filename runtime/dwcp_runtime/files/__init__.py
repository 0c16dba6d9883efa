"""Writes files safely, and reads the directory from which a client connects."""
