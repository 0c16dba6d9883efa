"""The rights and quotas of a cluster of sites."""
