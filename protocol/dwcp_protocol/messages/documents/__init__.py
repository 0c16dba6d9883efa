"""The messages for documents: JSON-like CRDTs that several clients can edit at the same time.

Edits normally bypass the consensus log (operations.py, gossip.py). The log decides which documents
exist (names.py), when old edits are deleted (frontiers.py), and how conflicts are resolved
(strategies.py). It also lists the devices (devices.py).
"""
