"""What handlers.py is made of: options, the Lease, the loops, and the scope of the watches."""
