"""The default options, for parts of a replica that run without a process."""

from pathlib import Path

from dwcp_replica.node.config import Address, NodeConfig


def config_at(data: Path) -> NodeConfig:
    any_port = Address("127.0.0.1", 0)
    return NodeConfig(data, data.name, "test", "default", any_port, any_port)
