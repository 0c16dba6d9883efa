# A cluster that runs the state machine in ledger.py.
# On this machine: PYTHONPATH=examples dwcp up -f examples/ledger.yaml
# On Kubernetes, also set spec.image to an image that contains ledger.py.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: ledger
spec:
  machine: {name: "ledger:Ledger", version: 1}
