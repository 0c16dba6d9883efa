"""The Ed25519 keys with which clients sign their requests and edits."""

from dwcp_runtime.identity import Ed25519Signer, Ed25519Verifier, KeyFileError

__all__ = ["Ed25519Signer", "Ed25519Verifier", "KeyFileError"]
