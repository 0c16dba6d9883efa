"""The HTTP API on a replica's client port. All answers that clients rely on are signed.

GET  /healthz                  200 as long as the event loop runs
GET  /readyz                   200 if this replica can vote, otherwise 503 with the reason
GET  /metrics                  metrics for Prometheus
GET  /dwcp/v1/identity         this replica's public key and certificate, with proofs of ownership
GET  /dwcp/v1/genesis          the genesis, or 404 until all founding members have signed it
PUT  /dwcp/v1/genesis          offers a genesis to a new replica
POST /dwcp/v1/envelopes        takes one envelope, and returns one signed reply
GET  /dwcp/v1/connect          a WebSocket for envelopes and their replies
GET  /dwcp/v1/status           the replica's status, signed together with the caller's nonce
GET  /dwcp/v1/evidence         proofs that members have lied
GET  /dwcp/v1/backup           a backup, for callers with a token from the admin
PUT  /dwcp/v1/join             invites a new replica into a running cluster
GET  /dwcp/v1/epochs           the epoch records; see epochs.py for changing the configuration
*    /dwcp/v1/docs/...         shared documents; see documents.py
*    /v3/...                   always 401, because only the gateway serves etcd's API
"""
