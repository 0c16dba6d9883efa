"""Creates, reloads and checks TLS certificates."""
