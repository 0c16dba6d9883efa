"""Code that DWCP's servers and tools share: ports, the event loop, processes, logs and files."""
