"""What `dwcp.Client` is made of: its methods, and a driver for each process and event loop."""
