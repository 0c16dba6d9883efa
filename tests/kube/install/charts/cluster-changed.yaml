# dwcp-cluster name=ledger replicas=7 upgrade.rollback=true upgrade.window.start=02:00 storage.size=5Gi annotations.owner=team hibernate=true
---
# Source: dwcp-cluster/templates/cluster.yaml
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: ledger
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-cluster
    app.kubernetes.io/instance: trial
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-cluster-VERSION"
  annotations:
    owner: team
spec:
  hibernate: true
  replicas: 7
  storage:
    size: 5Gi
  upgrade:
    rollback: true
    window:
      start: "02:00"
