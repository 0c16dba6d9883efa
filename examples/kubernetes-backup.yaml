# A daily backup of the cluster of quickstart.yaml. Create the PersistentVolumeClaim `backups` first.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPBackup
metadata:
  name: nightly
spec:
  cluster: quickstart
  claim: backups
  schedule: "0 2 * * *"
  timeZone: Europe/Berlin
  keep: 7
