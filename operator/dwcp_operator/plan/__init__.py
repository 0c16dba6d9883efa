"""The planner, which computes the operator's next safe steps for a cluster.

It compares the desired state with the observed state, and returns steps such as "start this
member". It does no I/O, so the same code serves Kubernetes and local processes. Start reading at
planner.py.
"""
