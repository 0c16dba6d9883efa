"""etcd's v3 API, JSON and gRPC, over a verifying client: `dwcp gateway`.

A gateway holds a client identity, sends what its users ask for to the replicas, and answers what
enough of them have signed alike. Its users need no keys: whoever reaches it acts as that
client. It belongs next to them, on a loopback or in their pod.

| module | what it does |
|---|---|
| `proto` | etcd's messages, and what the protobuf compiler makes of them |
| `json_mapping` | etcd's JSON to protobuf messages and back |
| `messages` | etcd's messages to operations and back |
| `backend` | requests to the cluster, as one of its clients |
| `backends` | which client a caller acts as |
| `keys`, `watches`, `locks`, `auth`, `maintenance` | etcd's services |
| `batches` | takes the waiting requests of a stream together |
| `snapshot`, `bolt` | a snapshot that etcd can restore |
| `services` | which function answers which method, and under which path |
| `rpc`, `server` | gRPC; HTTP with its limits, errors, health and metrics |
"""
