"""The error of an undo."""


class UndoError(Exception):
    """The undo cannot begin or continue. The message says what to do."""
