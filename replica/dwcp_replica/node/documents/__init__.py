"""Stores a member's shared documents (CRDTs), and syncs them with its peers and clients."""
