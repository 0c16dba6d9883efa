"""Computes the status of a DWCPCluster resource, which tells users how healthy the cluster is.

The operator passes in its observations of the members. This package does no I/O and reads no clock.
"""
