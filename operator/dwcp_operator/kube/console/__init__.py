"""The web console for all clusters of a Kubernetes cluster.

It has no credentials. Every request to the API server carries the signed-in user's token, so
Kubernetes decides what the user may do, and its audit log names the user.
"""
