"""Quotas for a cluster with sites.

The quotas keep one site from using up the whole store.
"""
