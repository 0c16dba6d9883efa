"""Code that DWCP's servers and tools share: ports, the event loop, processes, logs and files.

docs/glossary.md defines the terms that this package uses.
"""
