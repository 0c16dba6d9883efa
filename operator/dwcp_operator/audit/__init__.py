"""Archives the audit trail, and answers questions about it. dwcp.wire.audit has the protocol."""
