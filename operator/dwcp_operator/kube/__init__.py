"""The Kubernetes operator, which runs DWCP clusters and their backups as Pods."""
