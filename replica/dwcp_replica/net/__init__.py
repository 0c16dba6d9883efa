"""The authenticated TLS 1.3 connections over which replicas send messages to each other.

Connections are one-way. A replica sends on the connections that it has opened (dialer.py), and
receives on the connections that it has accepted (server.py). The dialer authenticates the server by
a pinned certificate. The server authenticates the dialer by a signature (hello.py).
"""
