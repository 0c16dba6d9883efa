"""Locks, elections, read-modify-write and mirrors, built from transactions, leases and watches."""
