# A cluster that chooses among all three modes:
#   Datacenter  a round trip below 10 ms, and at least 1 Gbit/s
#   Internet    a round trip above 50 ms, or less than 1 Gbit/s
#   Hybrid      everything else
# On this machine: dwcp up -f examples/three-modes.yaml
# On Kubernetes:   kubectl apply -f examples/three-modes.yaml
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: three-modes
spec:
  mode: Auto
  modes:
    roundTripLowMs: 10
    roundTripHighMs: 50
    bandwidthMbps: 1000
