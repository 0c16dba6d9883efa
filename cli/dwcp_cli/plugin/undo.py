"""`kubectl dwcp undo`: puts back keys that were deleted or changed by mistake.

This command wraps `dwcp undo`. Similar wrappers are in data.py. This one is separate, because its
imports would slow down the start of `get` and `put`.
"""

from dwcp_cli.data import undo as local
from dwcp_cli.plugin.data import on_kubernetes

undo = on_kubernetes(local.undo, local.EXIT_HELP)
