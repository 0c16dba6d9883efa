"""Runs DWCP's features together on real Kubernetes, as a customer would: `make rehearsal`.

provider   the cloud: nodes, images, and the faults. Only this part may use more than kubectl
manifests  what the customer applies
customer   installs DWCP and the applications, with kubectl
steps      what happens during the hour
callers    use the applications throughout, and finally read back all that was acknowledged
fleet      the devices outside Kubernetes, which one of the callers uses
recorder   writes what the callers, torture's clients, the status and the metrics show
timeline   the recorded events
judge      checks a timeline against the requirements
plot       draws a timeline
"""
