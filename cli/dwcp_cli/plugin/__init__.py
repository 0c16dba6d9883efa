"""`kubectl dwcp`: commands for a cluster on Kubernetes, with the rights of kubectl's user."""
