"""`dwcp migrate`: move from etcd to DWCP while clients keep working.

One store, the *leader*, executes all writes. The other store, the *follower*, gets a copy of each
change through a watch. At first etcd leads. At the *cut-over* the two swap roles, and a *roll-back*
swaps them again. Clients connect to a proxy in front of both stores.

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
