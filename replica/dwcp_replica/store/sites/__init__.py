"""Quotas for a cluster that several organizations run together.

Each organization is called a *site*. The quotas keep one site from using up the whole store.
"""
