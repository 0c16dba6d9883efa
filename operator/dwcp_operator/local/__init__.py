"""Runs a cluster as processes on this machine, without Kubernetes. `dwcp up` uses this package.

The supervisor runs the same reconcile loop as the Kubernetes operator. Commands talk to it through
files in the cluster's directory:

    command  --> manifest.yaml -->  supervisor  --> starts and stops the members and the gateway
    command  <--  status.json  <--  supervisor

Start reading at layout.py for the files, and at supervisor.py for the loop.
"""
