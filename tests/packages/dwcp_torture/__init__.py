"""Exercises a cluster and checks what it does: `dwcp torture` and `dwcp demo`.

demo             kills one member and lets another lie, in a fixed order
lies             runs a real replica as a liar
supervisor       starts local members as liars, or behind proxies

launch           creates the cluster for a torture run, and stops it
run              one run, from the start of the cluster to the last checks
schedule         draws faults from the seed and injects them
local            a cluster of processes on this machine, and how to break it
kube             a cluster in a namespace on Kubernetes, and how to break it
data_faults      too much history, too many keys, a burst, a restore
last_act         faults beyond what the cluster tolerates
wall_clocks      shifts the clocks of running processes
links            the network between local members: slow, or cut in one direction or both
processes        the processes of local members
logs             finds local members that exited unexpectedly
load             clients that read, write and watch, in a process of their own
documents        clients that edit one shared document
history          what the clients saw, and its checks
linearizability  searches for an order of operations that explains all answers
"""
