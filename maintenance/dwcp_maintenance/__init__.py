"""The work behind `dwcp backup`, `recover`, `undo`, `load`, `audit`, `archive` and `admin`.

It acts on a cluster as a client, or reads the volumes of stopped members. It starts and stops no
member: the operator does that.

docs/glossary.md defines the terms that this package uses.
"""
