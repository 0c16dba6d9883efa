"""A DWCP replica: the engine, its state machine, and the process that runs them.

docs/glossary.md defines the terms that this package uses.
"""
