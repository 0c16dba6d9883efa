"""Runs the driver for the sandbox whose state directory is the only argument."""

import logging
import sys
from contextlib import ExitStack
from pathlib import Path

from support.sandbox.csi import node_plugin
from support.sandbox.csi.controller import Controller
from support.sandbox.layout import NODES_MAX, Layout


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    layout = Layout(Path(sys.argv[1]))
    with ExitStack() as plugins:
        # Nodes that are added later find their socket waiting.
        for node in layout.nodes(NODES_MAX):
            plugins.enter_context(node_plugin.serving(layout, node))
        Controller(layout).run()


if __name__ == "__main__":
    main()
