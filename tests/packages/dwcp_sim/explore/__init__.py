"""Searches all orders in which messages can reach the real engine."""
