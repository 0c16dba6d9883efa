"""Changes each number and message of the store in turn. See `__main__.py`."""
