"""Finds the DNS domain of the Kubernetes cluster in which the operator runs."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path
from typing import Final

from dwcp_operator.kube.objects.names import DEFAULT_DOMAIN

_SEARCH: Final = re.compile(r"^search\s+[^.\s]+\.svc\.(\S+?)\.?\s+svc\.\1\.?(\s|$)", re.MULTILINE)
"""The kubelet starts a Pod's search list with NAMESPACE.svc.DOMAIN and svc.DOMAIN."""


@cache
def cluster_domain(resolv_conf: Path = Path("/etc/resolv.conf")) -> str:
    """The domain in the Pod's DNS settings. Outside a Pod, the usual one."""
    try:
        match = _SEARCH.search(resolv_conf.read_text(errors="replace"))
    except OSError:
        return DEFAULT_DOMAIN
    return match[1].lower() if match else DEFAULT_DOMAIN
