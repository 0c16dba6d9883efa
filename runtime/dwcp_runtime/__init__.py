"""The I/O that clients and servers share: connections, TLS, files, keys and logs.

Applications install only the libraries of the client, so the client may not import `server` or
other modules that need more. An import contract checks that.

docs/glossary.md defines the terms that this package uses.
"""
