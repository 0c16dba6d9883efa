"""Checks that the optional library for CEL is installed, if a local cluster's manifest needs it.

Kubernetes needs no such check, because the image has the library.
"""

from __future__ import annotations

from pathlib import Path

from dwcp.documents.resolvers import cel_problem
from dwcp_operator.local.errors import RefusedChangeError
from dwcp_operator.local.layout import Layout, open_layout
from dwcp_operator.resource.cluster import DWCPCluster


def check_cel(data_dir: Path, wanted: DWCPCluster) -> str | None:
    """Raise RefusedChangeError if the manifest adds an expression that members cannot evaluate.

    If the cluster already has the expressions, return a warning instead. The cluster must still
    start and accept other changes, because only the display of conflicts needs the library.
    """
    expressions = _expressions(wanted)
    problem = cel_problem() if expressions else None
    if problem is None:
        return None
    message = f"spec.documents.strategies has an expression, but {problem}"
    exists = Layout(data_dir).cluster_file.exists()
    if exists and expressions <= _expressions(open_layout(data_dir).manifest):
        return message
    raise RefusedChangeError(f"{message}. Nothing was changed")


def _expressions(cluster: DWCPCluster) -> set[str]:
    documents = cluster.spec.documents
    strategies = documents.strategies if documents else ()
    return {strategy.expression for strategy in strategies if strategy.expression}
