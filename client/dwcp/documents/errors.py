"""The errors of documents, on clients and on members."""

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
    """Log that an operation was left out because of a bug (dwcp.crdt.Rules.on_failure)."""
    extra = {"document": document, "operation": operation.hex()}
    _log.error("document-operation-failed", exc_info=error, extra=extra)
