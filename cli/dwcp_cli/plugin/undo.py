"""`kubectl dwcp undo`. It is not in data.py, because its imports would slow down `get`."""

from dwcp_cli.data import undo as local
from dwcp_cli.plugin.data import on_kubernetes

undo = on_kubernetes(local.undo, local.EXIT_HELP)
