"""The gateway's gRPC server, with its own implementation of HTTP/2."""
