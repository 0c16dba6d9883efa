"""The messages and records that clients and replicas exchange, and the bytes that they sign.

These modules only define data: structs, their encoding, and the canonical bytes that each signature
covers. They do no I/O. The encoding is MessagePack, by msgspec. Each struct spells out its tag, so
renaming a class never changes the wire format. The formats are frozen: read docs/design/versions.md
before you add a field.
"""
