"""The protocols that keep the replicas of a shared document in sync.

Replicas exchange edits, download snapshots, and confirm stored edits with signed receipts. These
modules do no I/O, so both clients and cluster members can use them.
"""
