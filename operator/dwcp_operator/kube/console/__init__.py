"""The web console for all DWCP clusters in a Kubernetes cluster.

The console has no credentials of its own. Every request to the API server carries the signed-in
user's token. Kubernetes therefore decides what the user may do, and writes the user's name to its
audit log.
"""
