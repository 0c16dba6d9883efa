"""Takes, stores, verifies and serves backups, and recovers a cluster from its volumes."""
