"""The CSI driver of the zonal disks: one process, beside the control plane.

`controller` does the work of a cloud and of Kubernetes' sidecars for provisioning, attaching and
resizing. `node_plugin` mounts disks for the kubelets. Kubernetes itself decides when to attach and
detach, so Multi-Attach errors, the wait for a dead node and the out-of-service taint are real.
"""
