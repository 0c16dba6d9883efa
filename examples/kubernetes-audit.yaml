# A cluster whose audit trail is archived every five minutes, and a Role for its auditors.
# Create the PersistentVolumeClaim `audit` first.
apiVersion: dwcp.dev/v1alpha1
kind: DWCPCluster
metadata:
  name: demo
spec:
  clients:
    - {name: default, read: [""], write: [""], admin: true}
    - {name: archiver, audit: true}
    - {name: auditor, audit: true}
---
apiVersion: dwcp.dev/v1alpha1
kind: DWCPBackup
metadata:
  name: trail
spec:
  cluster: demo
  auditClient: archiver
  claim: audit
  schedule: "*/5 * * * *"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: demo-auditor
rules:
  - {apiGroups: [dwcp.dev], resources: [dwcpclusters], resourceNames: [demo], verbs: [get]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [demo-client-auditor], verbs: [get]}
  # This covers all Pods of the namespace, because new members get new names.
  - {apiGroups: [""], resources: [pods/portforward], verbs: [get, create]}
