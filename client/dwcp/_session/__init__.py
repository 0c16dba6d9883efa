"""The client's side of the request protocol.

This package batches calls into signed requests, and retries them until they are answered. Some
members of the cluster may lie, so an answer is accepted only if enough signed replies agree. Start
reading at session.py.
"""
