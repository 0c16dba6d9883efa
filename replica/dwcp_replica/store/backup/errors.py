"""The errors of a backup that can be decoded, but does not verify."""

from __future__ import annotations


class BackupFaultError(Exception):
    """The backup is not valid, or not the expected one. The message says what is wrong."""


class UncheckableError(BackupFaultError):
    """The backup may be genuine, but checking it needs other code or other files."""
