# dwcp-cluster
---
# Source: dwcp-cluster/templates/cluster.yaml
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: trial
  namespace: somewhere
  labels:
    app.kubernetes.io/name: dwcp-cluster
    app.kubernetes.io/instance: trial
    app.kubernetes.io/part-of: dwcp
    app.kubernetes.io/version: "VERSION"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: "dwcp-cluster-VERSION"
spec:
  replicas: 4
