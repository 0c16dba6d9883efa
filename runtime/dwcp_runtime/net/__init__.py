"""The networking code for connecting to a cluster's members: DNS, TLS, HTTP and WebSockets.

DWCP's own programs share this package. Applications don't need it.
"""
