"""Runs with several sites, of which one may be hostile (docs/design/sites.md)."""
