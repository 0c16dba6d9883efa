"""`kubectl dwcp undo` and `load`, which wrap the `dwcp` commands of the same names.

Similar wrappers are in data.py. These are separate, because their imports would slow down the start
of `get` and `put`.
"""

from dwcp_cli.data import load as local_load
from dwcp_cli.data import undo as local_undo
from dwcp_cli.plugin.data import on_kubernetes

undo = on_kubernetes(local_undo.undo, local_undo.EXIT_HELP)
load = on_kubernetes(local_load.load, local_load.EXIT_HELP)
