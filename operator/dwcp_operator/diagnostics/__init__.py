"""The work of `dwcp status`, `top` and `report`."""
