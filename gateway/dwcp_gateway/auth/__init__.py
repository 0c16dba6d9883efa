"""Authenticates the gateway's callers, and checks their permissions."""
