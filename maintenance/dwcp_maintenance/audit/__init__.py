"""Archives and searches a cluster's audit trail.

The commands `dwcp archive` and `dwcp audit` use this package. The messages that it exchanges with
the cluster are defined in `dwcp_protocol.messages.audit`.
"""
