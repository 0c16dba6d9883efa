"""Errors of the file in which a client or member saves documents, and a log for failed merges."""

from __future__ import annotations

import logging

from dwcp.errors import DWCPError, NotExecuted

_log = logging.getLogger(__name__)


class DocumentFileError(DWCPError):
    """The file cannot be read, written or synced. Changes after the last commit are lost."""


class DocumentFileFull(DocumentFileError, NotExecuted):  # noqa: N818 - a temporary condition
    """The disk is full, and nothing was written. Try again later."""


class DocumentFileBusy(DocumentFileError, NotExecuted):  # noqa: N818 - a temporary condition
    """Another process has the file open."""


def log_failure(document: str, operation: bytes, error: Exception) -> None:
    """Log that a bug kept an edit from being merged. Use this as `dwcp.crdt.Rules.on_failure`."""
    extra = {"document": document, "operation": operation.hex()}
    _log.error("document-operation-failed", exc_info=error, extra=extra)
