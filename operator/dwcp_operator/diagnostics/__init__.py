"""Collects the data that `dwcp status`, `dwcp top` and `dwcp report` show."""
