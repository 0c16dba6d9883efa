"""What clients, members and operators must agree on. This package does no I/O.

`messages` has what clients and members exchange and sign, and `cluster` what only members and their
operator do. `crdt` merges the edits of documents. `limits` shares scarce resources fairly.

Applications import none of this directly. docs/glossary.md defines the terms that it uses.
"""
