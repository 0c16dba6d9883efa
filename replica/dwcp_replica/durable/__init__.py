"""Everything that a member stores on disk: its keys, its write-ahead log and its state."""
