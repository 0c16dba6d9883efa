"""`dwcp migrate`: move from etcd to DWCP while clients keep working.

One store leads and orders all writes; the other follows it by a watch. At first etcd leads. At the
cut-over the two change roles, and at a roll-back they change again.

| module | what it does |
|---|---|
| `endpoints`, `channel`, `stores` | where the two stores are; gRPC calls; one interface for both |
| `authentication` | refuses steps that would drop authentication |
| `key_copy`, `leases` | make the follower's keys and leases equal to the leader's |
| `follower` | applies the leader's changes to the follower, with or without a proxy |
| `proxy`, `roles` | serve etcd's API in front of both stores, and change their roles |
| `reads` | reads that DWCP answers before it leads |
| `revisions`, `watches` | revisions and watches that continue when the roles change |
| `server` | the proxy's two ports |
"""
