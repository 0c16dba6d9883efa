"""`kubectl dwcp undo`: puts back keys that were deleted or changed by mistake.

It wraps the local command in the same way as the commands in data.py. It has a module of its own,
because its imports would slow down the start of `get` and `put`.
"""

from dwcp_cli.data import undo as local
from dwcp_cli.plugin.data import on_kubernetes

undo = on_kubernetes(local.undo, local.EXIT_HELP)
