"""Saves documents, fetches their images and loads their resolvers, for clients and members."""
