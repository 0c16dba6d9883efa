"""The messages and formats that only members and their operator use.

The messages that clients need are in `messages`. The same encoding rules apply to both packages.
"""
