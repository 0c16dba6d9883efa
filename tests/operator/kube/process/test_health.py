"""The operator's liveness and readiness."""

from __future__ import annotations

from dwcp_operator.kube.process.operator import AGE_S_MAX, CONTACT_S_MAX, OperatorHealth


def test_liveness_is_lost_only_when_rounds_hang() -> None:
    away = OperatorHealth(leads=True, age_s=1.0, contact_age_s=CONTACT_S_MAX + 1)
    assert away.problem() is None
    assert "API server" in (away.why_not_ready() or "")
    hung = OperatorHealth(leads=True, age_s=AGE_S_MAX + 1, contact_age_s=0.0)
    assert "round" in (hung.problem() or "")
    assert OperatorHealth(leads=False, age_s=0.0, contact_age_s=0.0).why_not_ready() is None
