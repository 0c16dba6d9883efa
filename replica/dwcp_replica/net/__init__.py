"""How replicas reach each other: TLS 1.3, pinned certificates, signed hellos, bounded queues.

Connections are one-way. A replica sends on the connections that it dialed, and receives on those
that it accepted. The dialer pins the server's certificate, and the server checks the dialer's
signature.
"""
