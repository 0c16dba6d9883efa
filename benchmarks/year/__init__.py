"""The parts of soak.py: the cluster, its programs, the chores of its operators, and what grows."""
