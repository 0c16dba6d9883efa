"""Connections to the members. DWCP's own programs share them; applications don't need them."""
