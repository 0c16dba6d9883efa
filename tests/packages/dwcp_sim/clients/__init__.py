"""The clients and the admin of a simulated cluster."""
