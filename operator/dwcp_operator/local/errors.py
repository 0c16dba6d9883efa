"""Errors of local clusters. Every message says what to do."""

from __future__ import annotations


class LocalError(Exception):
    """The base of errors of local clusters."""


class NotADataDirectoryError(LocalError):
    """The directory contains no cluster that this version can read."""


class AlreadyRunningError(LocalError):
    """Another supervisor holds the data directory."""


class RefusedChangeError(LocalError):
    """The manifest asks for a change that cannot be made to this cluster."""


class StartFailedError(LocalError):
    """The cluster did not become available in time."""
