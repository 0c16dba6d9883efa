"""The reconcile loop, which keeps one cluster in the state that its DWCPCluster resource asks for.

Each round observes the members, asks the planner for the next steps, carries them out, and writes
the status. The same loop manages Kubernetes Pods and local processes. Start at reconciler.py.
"""
