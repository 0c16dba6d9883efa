"""The error of a backup that can be decoded, but does not verify."""

from __future__ import annotations


class BackupFaultError(Exception):
    """The backup is not valid, or not the expected one. The message says what is wrong."""
