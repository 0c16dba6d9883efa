"""The error that a failed check raises."""


class Violation(Exception):  # noqa: N818 - the field's word
    """A guarantee was broken. The message says which one, where and when."""
