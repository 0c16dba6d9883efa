# A daily backup of the cluster of quickstart.yaml. Create the PersistentVolumeClaim `backups` first.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPBackup
metadata:
  name: nightly
spec:
  cluster: quickstart
  claim: backups
  every: 86400s
  keep: 7
