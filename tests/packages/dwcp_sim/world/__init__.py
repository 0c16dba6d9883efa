"""The simulated world: time, network, disks, and the members' machines."""
