"""The HTTP API on a replica's client port. All answers that clients rely on are signed.

The *genesis* is the cluster's first record. An *envelope* is a client's signed request.

GET  /healthz                  200 as long as the event loop runs
GET  /readyz                   this replica votes, or 503 with the reason
GET  /metrics                  Prometheus text
GET  /dwcp/v1/identity         key, certificate, proof of possession, MAC
GET  /dwcp/v1/genesis          the complete genesis, or 404 while waiting for it
PUT  /dwcp/v1/genesis          offers a genesis to a waiting replica
POST /dwcp/v1/envelopes        one signed envelope in, one signed reply out
GET  /dwcp/v1/connect          WebSocket: envelopes in, replies out
GET  /dwcp/v1/status           the replica's status, signed with the caller's nonce
GET  /dwcp/v1/evidence         proofs against members
GET  /dwcp/v1/backup           a backup, for callers with the admin's permit
PUT  /dwcp/v1/join             invites a waiting replica into a running cluster
GET  /dwcp/v1/epochs           the epoch records; see epochs.py for orders and keys
*    /dwcp/v1/docs/...         documents; see documents.py
*    /v3/...                   401: only the gateway serves etcd's API
"""
