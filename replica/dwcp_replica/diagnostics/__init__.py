"""The logic behind the commands `dwcp evidence`, `dwcp links` and `dwcp predict`.

These commands help a user to find lying members and to understand a cluster's latency. A running
replica does not use this package.
"""
