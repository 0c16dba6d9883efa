"""Helpers for the `dwcp` commands with which an administrator inspects or changes a cluster.

`directory` reads the administrator's signing key and the saved configuration from disk. `epochs`
fetches the current configuration from the cluster's members, and verifies its signatures.
"""
