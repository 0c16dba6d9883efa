"""The DWCP operator, which creates clusters and keeps them in the state that the user asks for.

The package `resource` defines the custom resource DWCPCluster. `plan` decides what to do next, and
`status` computes the resource's status. `cluster` runs the reconcile loop, either on Kubernetes
(`kube`) or with local processes (`local`).

`diagnostics` collects what `dwcp status` and `dwcp report` show.

docs/glossary.md defines the terms that this package uses.
"""
