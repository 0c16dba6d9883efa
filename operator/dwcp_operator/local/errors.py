"""Errors of local clusters. Every message says what to do."""

from __future__ import annotations


class LocalError(Exception):
    """The base of errors of local clusters."""


class NoSuchDirectoryError(LocalError):
    """The data directory does not exist."""


class NotADataDirectoryError(LocalError):
    """The directory exists, but it contains no cluster, or one from a newer version."""


class AlreadyRunningError(LocalError):
    """Another supervisor holds the data directory."""


class RefusedChangeError(LocalError):
    """The manifest asks for a change that cannot be made to this cluster."""


class StartFailedError(LocalError):
    """The cluster did not become available in time."""
