"""The format of the servers' logs, and when they report an outage."""
