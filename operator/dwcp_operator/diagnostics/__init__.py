"""The work of `dwcp status`, `top`, `bench` and `report`."""
