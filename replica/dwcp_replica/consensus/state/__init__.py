"""The parts of a replica's consensus state that PBFT and Raft share, such as timers and votes.

Any code may read a part's public fields, but only the part's own methods change them. Each part can
therefore guarantee the invariants that its docstring lists.

`Core` (core.py) holds the parts together. If a change involves several parts, it is a method of
`Core`.
"""
