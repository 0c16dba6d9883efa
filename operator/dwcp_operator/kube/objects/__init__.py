"""Builds a cluster's Kubernetes objects from its DWCPCluster resource.

These modules only return dicts. Their callers send the objects to the API server.
"""
