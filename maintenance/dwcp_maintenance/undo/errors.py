"""The error that `dwcp undo` reports when it cannot put old values back."""


class UndoError(Exception):
    """The undo cannot begin or continue. The message says what to do."""
