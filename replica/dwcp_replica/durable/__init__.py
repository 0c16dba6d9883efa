"""Everything that a member stores on disk to survive a restart.

This includes its private keys, its write-ahead log and the replicated state.
"""
