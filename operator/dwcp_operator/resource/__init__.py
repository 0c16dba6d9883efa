"""Defines, parses and validates the Kubernetes custom resources DWCPCluster and DWCPBackup.

Users write these resources to tell the operator which clusters and backups they want.
"""
