"""Archives and searches the audit trail, which is a cluster's record of who changed which key.

The commands `dwcp archive` and `dwcp audit` use this package. The messages that it exchanges with
the cluster are defined in `dwcp.wire.audit`.
"""
