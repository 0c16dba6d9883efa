"""What every server needs: its event loop, ports with limits, probes and metrics."""
