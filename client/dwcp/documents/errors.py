"""The errors of the file in which a client or a member stores its documents."""

from dwcp.errors import DWCPError, NotExecuted


class DocumentFileError(DWCPError):
    """The file cannot be read, written or synced. Changes after the last commit are lost."""


class DocumentFileFull(DocumentFileError, NotExecuted):  # noqa: N818 - a temporary condition
    """The disk is full, and nothing was written. Try again later."""


class DocumentFileBusy(DocumentFileError, NotExecuted):  # noqa: N818 - a temporary condition
    """Another process has the file open."""
