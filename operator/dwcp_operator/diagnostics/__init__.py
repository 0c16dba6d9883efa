"""Collects the data that `dwcp status` and `dwcp report` show."""
