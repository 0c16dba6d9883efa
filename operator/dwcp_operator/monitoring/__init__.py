"""The Prometheus alerts and the Grafana dashboard, for Kubernetes and for hosts.

alerts.py and dashboard.py have the queries. scope.py says how a query finds a cluster's series.
files.py renders them as files for hosts, and kube/objects/monitoring.py as Kubernetes objects.
"""
