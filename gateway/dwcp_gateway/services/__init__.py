"""The gateway's handlers for etcd's API.

They implement the services KV, Lease, Watch, Lock, Election, Auth, Maintenance and Cluster. The
gRPC server and the JSON server use the same handlers.
"""
