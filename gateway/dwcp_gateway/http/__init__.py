"""The gateway's HTTP endpoints: etcd's JSON API, health checks and metrics."""
