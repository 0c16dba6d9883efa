"""The messages and formats that only members and their operator use.

They follow the rules of `dwcp.wire`, which has everything that a client needs.
"""
