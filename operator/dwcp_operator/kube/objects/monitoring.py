"""Builds a cluster's PodMonitors, Prometheus alerts and Grafana dashboard.

The operator creates these objects if `spec.monitoring` enables them. The argument `subject`
describes the DWCP cluster. A DWCP cluster can span several *sites*. Each site has its own
Kubernetes cluster and its own operator.

Metrics named `dwcp_operator_*` come from the operator. All other metrics come from members and
gateways. Every alert has a section in docs/how-to/alerts.md that says what to do.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Final

from dwcp.wire.audit import NO_ARCHIVE
from dwcp.wire.quorum import quorum
from dwcp.wire.status import CLOCK_SKEW_S
from dwcp_operator.kube.objects import gateway
from dwcp_operator.kube.objects.names import MEMBER_LABEL, Object, Subject, manifest
from dwcp_operator.plan.inconsistency import InconsistencyReason
from dwcp_operator.resource.store import NEARLY_FULL_PERCENT
from dwcp_operator.status.impairments import ImpairmentReason

API_VERSION: Final = "monitoring.coreos.com/v1"
SCRAPE_INTERVAL: Final = "30s"
GAP_ALERT_S: Final = 3600
"""How long the alert DWCPAuditRowsLost keeps firing after a gap in the audit log was recorded."""
DASHBOARD_LABEL: Final = "grafana_dashboard"
"""The label by which Grafana's sidecar finds ConfigMaps with dashboards."""

_PANELS: Final = (
    ("Members that vote", "sum(dwcp_ready{%s})", "short"),
    ("Operations executed", "avg(rate(dwcp_executed_requests_total{%s}[1m]))", "ops"),
    (
        "Commit latency, p50",
        "histogram_quantile(0.5, sum by (le) (rate(dwcp_commit_seconds_bucket{%s}[1m])))",
        "s",
    ),
    (
        "Commit latency, p99",
        "histogram_quantile(0.99, sum by (le) (rate(dwcp_commit_seconds_bucket{%s}[1m])))",
        "s",
    ),
    ("Term", "max by (pod) (dwcp_term{%s})", "short"),
    ("Log index: final", "max by (pod) (dwcp_final_index{%s})", "short"),
    ("Log index: executed", "max by (pod) (dwcp_applied_index{%s})", "short"),
    ("Processor", "max by (pod) (rate(process_cpu_seconds_total{%s}[1m]))", "percentunit"),
    ("Memory", "max by (pod) (process_resident_memory_bytes{%s})", "bytes"),
    ("Disk: used", "max by (pod) (dwcp_disk_used_bytes{%s})", "bytes"),
    ("Disk: free", "min by (pod) (dwcp_disk_free_bytes{%s})", "bytes"),
    ("Store: data", "max(dwcp_store_data_bytes{%s})", "bytes"),
    ("Store: data and history", "max(dwcp_store_size_bytes{%s})", "bytes"),
    ("Requests waiting", "max by (pod) (dwcp_pending_requests{%s})", "short"),
    (
        "Sync of the log, p99",
        "histogram_quantile(0.99, sum by (le, pod) (rate(dwcp_wal_fsync_seconds_bucket{%s}[1m])))",
        "s",
    ),
    (
        "Peer messages refused",
        "sum by (reason) (rate(dwcp_messages_refused_total{%s}[5m])) or vector(0)",
        "ops",
    ),
    ("Round trip to a member", "max by (pod, peer) (dwcp_link_rtt_seconds{%s})", "s"),
    (
        "Changes of mode",
        "max by (from_mode, to_mode) (dwcp_v3_mode_switches_total{%s}) or vector(0)",
        "short",
    ),
    ("Suspected by members", "sum by (peer) (dwcp_peer_suspected{%s})", "short"),
    ("Proofs of lies", "sum by (kind) (dwcp_byzantine_evidence_total{%s}) or vector(0)", "short"),
)
"""Each dashboard panel's title, query and unit. The cluster's labels replace %s.

A counter of rare events has no series until the first event. `or vector(0)` shows 0 until then.
"""


def pod_monitor(subject: Subject) -> Object:
    """The PodMonitor that makes the Prometheus operator scrape the members."""
    unverified = {"scheme": "https", "tlsConfig": {"insecureSkipVerify": True}}  # self-signed
    endpoints = [_endpoint("client") | unverified]
    if subject.cluster.spec.site:
        endpoints.append(_endpoint("site-metrics"))
    spec = {"selector": {"matchLabels": subject.selector}, "podTargetLabels": [MEMBER_LABEL]}
    return _object(subject, "PodMonitor", subject.name, spec | {"podMetricsEndpoints": endpoints})


def gateway_monitor(subject: Subject) -> Object:
    """The PodMonitor for the gateways. It uses the probes' port, which needs no certificate."""
    selector = {"matchLabels": gateway.selector(subject)}
    spec = {"selector": selector, "podMetricsEndpoints": [_endpoint("probes")]}
    return _object(subject, "PodMonitor", subject.gateway_name, spec)


def _object(subject: Subject, kind: str, name: str, spec: Object) -> Object:
    return manifest(API_VERSION, kind, subject.metadata(name), spec=spec)


def _endpoint(port: str) -> Object:
    return {"port": port, "path": "/metrics", "interval": SCRAPE_INTERVAL}


def prometheus_rule(subject: Subject) -> Object:
    """The PrometheusRule with all alerts.

    Alerts that use only the members' metrics keep working while the operator is down.
    """
    rules = [
        *_alerts(subject),
        *_store_alerts(subject),
        _limit_alert(subject),
        *_member_alerts(subject),
        *_impairment_alerts(subject),
        _backup_alert(subject),
        *_audit_alerts(subject),
        *_certificate_alerts(subject),
        _stale_status_alert(subject),
    ]
    group = {"name": f"dwcp.{subject.namespace}.{subject.name}", "rules": rules}
    return _object(subject, "PrometheusRule", subject.name, {"groups": [group]})


def _labels(subject: Subject) -> str:
    site = f"(-{subject.cluster.spec.site.name})?" if subject.cluster.spec.site else ""
    return f'namespace="{subject.namespace}",pod=~"{subject.name}{site}-[0-9]+"'


def _quorum_alerts(subject: Subject) -> Iterator[Object]:
    labels = _labels(subject)
    n = len(subject.urls if subject.has_other_sites else subject.members)
    need = quorum(n, subject.cluster.spec.trust)
    where = f"{subject.namespace}/{subject.name}"
    votes = f"(sum(dwcp_ready{{{labels}}}) or vector(0))"
    # The quorum size changes with the number of members, but Prometheus takes minutes to load
    # updated rules. So we read the size from the operator's metric, and use `need` as a fallback.
    cluster = f'cluster_namespace="{subject.namespace}",cluster_name="{subject.name}"'
    needed = f"(max(dwcp_operator_votes_needed{{{cluster}}}) or vector({need}))"
    if subject.has_other_sites:  # Prometheus cannot scrape the members at other sites
        votes = f"(max(dwcp_operator_votes{{{cluster}}}) or {n} * max(dwcp_healthy{{{labels}}}))"
    if n and not subject.cluster.spec.hibernate:
        yield _alert(
            "DWCPNoQuorum",
            f"{votes} < {needed}",
            "1m",
            "critical",
            f"{where} accepts no writes: fewer than {need} of {n} members vote.",
        )
        yield _alert(
            "DWCPQuorumAtRisk",
            f"{votes} == {need} < {n}",
            "10m",
            "warning",
            f"{where} stops accepting writes if one more member fails.",
        )
    if not (subject.has_other_sites or subject.cluster.spec.hibernate):
        spread = f"dwcp_operator_spread{{{cluster}}}"
        yield _alert(
            "DWCPSpreadLost",
            f"max({spread}) < max(max_over_time({spread}[7d]))",
            "30m",
            "warning",
            f"{where} has too many members in one zone or node. An outage there stops writes.",
        )


def _consistency_alerts(subject: Subject) -> Iterator[Object]:
    cluster = f'cluster_namespace="{subject.namespace}",cluster_name="{subject.name}"'
    summaries = {
        InconsistencyReason.HISTORY_WENT_BACK: (
            "the members have lost entries that were final. Stop the cluster. Then put the right "
            "volumes back, or recover it."
        ),
        InconsistencyReason.STATES_DIFFER: "the members' states differ, so they refuse requests.",
        InconsistencyReason.EXECUTION_STUCK: "the members are stuck executing a request.",
    }
    for reason, summary in summaries.items():
        yield _alert(
            f"DWCP{reason}",
            f'max(dwcp_operator_inconsistent{{{cluster},reason="{reason}"}}) > 0',
            "0m",
            "critical",
            f"{subject.namespace}/{subject.name}: {summary}",
        )


def _impairment_alerts(subject: Subject) -> Iterator[Object]:
    """Alerts about links, disks and clocks."""
    # These alerts use the operator's metrics, because only the operator can distinguish a broken
    # link from a stopped member. The operator also sees the members at other sites.
    cluster = f'cluster_namespace="{subject.namespace}",cluster_name="{subject.name}"'
    members = "{{ $labels.members }}"
    summaries = {
        ImpairmentReason.DISK_STALLED: f"the disk of {members} is stalled.",
        ImpairmentReason.LINK_DOWN: f"the link between {members} is down.",
        ImpairmentReason.PACKET_LOSS: f"the link between {members} keeps losing packets.",
        ImpairmentReason.CLOCKS_DISAGREE: "clocks differ, and it is not known which are wrong.",
    }
    for reason, summary in summaries.items():
        yield _alert(
            f"DWCP{reason}",
            f'max by (members) (dwcp_operator_impaired{{{cluster},reason="{reason}"}}) > 0',
            "2m",
            "warning",
            f"{subject.namespace}/{subject.name}: {summary}",
        )


def _alerts(subject: Subject) -> Iterator[Object]:
    """Alerts about the quorum, the consistency of the data, and faulty members."""
    labels = _labels(subject)
    where = f"{subject.namespace}/{subject.name}"
    pod = "{{ $labels.pod }}"
    yield from _quorum_alerts(subject)
    yield from _consistency_alerts(subject)
    yield _alert(
        "DWCPByzantineEvidence",
        f"sum(dwcp_byzantine_evidence_total{{{labels}}}) > 0",
        "0m",
        "critical",
        f"{where}: a member has lied, and the others can prove it.",
    )
    yield _alert(
        "DWCPStateDiverged",
        f"max by (pod) (dwcp_state_diverged{{{labels}}}) > 0",
        "0m",
        "critical",
        f"{where}: the data of {pod} differs from that of the other members.",
    )
    yield _alert(
        "DWCPMemberMuted",
        f"max by (pod) (dwcp_muted{{{labels}}}) > 0",
        "0m",
        "warning",
        f"{where}: {pod} has lost part of its log, and does not vote.",
    )
    ill = f"dwcp_ready{{{labels}}} - dwcp_healthy{{{labels}}}"
    yield _alert(
        "DWCPMemberIll",
        f"max by (pod) ({ill}) > 0",
        "2m",
        "warning",
        f"{where}: {pod} votes, but commits nothing.",
    )
    yield _alert(
        "DWCPDiskFull",
        f"max by (pod) (dwcp_disk_full{{{labels}}}) > 0",
        "0m",
        "critical",
        f"{where}: the disk of {pod} is full.",
    )
    yield _alert(
        "DWCPLeaderChanges",
        f"max(increase(dwcp_elections_total{{{labels}}}[15m])) > 10",
        "0m",
        "warning",
        f"{where} has changed its leader more than 10 times in 15 minutes.",
    )


def _store_alerts(subject: Subject) -> Iterator[Object]:
    """Alerts about the quota and disk space."""
    # The quota alerts use the median, so one lying member cannot trigger or suppress an alert.
    labels = _labels(subject)
    where = f"{subject.namespace}/{subject.name}"
    share = f"dwcp_store_used_bytes{{{labels}}} / dwcp_store_quota_bytes{{{labels}}}"
    yield _alert(
        "DWCPStoreNearlyFull",
        f"quantile(0.5, {share}) > {NEARLY_FULL_PERCENT / 100}",
        "1m",
        "warning",
        f"{where}: the store uses more than {NEARLY_FULL_PERCENT}% of its quota.",
    )
    yield _alert(
        "DWCPStoreFull",
        f"quantile(0.5, dwcp_store_full{{{labels}}}) > 0",
        "0m",
        "critical",
        f"{where} refuses writes because its store is full.",
    )
    used = f"dwcp_disk_used_bytes{{{labels}}}"
    free = f"dwcp_disk_free_bytes{{{labels}}}"
    yield _alert(
        "DWCPDiskLow",
        f"max by (pod) (dwcp_disk_low{{{labels}}}) > 0 or max by (pod) ({used} / {free}) > 4",
        "1m",
        "warning",
        f"{where}: {{{{ $labels.pod }}}} is running out of disk space.",
    )


def _limit_alert(subject: Subject) -> Object:
    """Alert when a gateway, or a majority of members, keeps refusing requests due to a limit."""
    members = _labels(subject)
    rate = 'rate(dwcp_refusals_total{limit!="too-large",%s}[2m]) > 0'
    site = subject.cluster.spec.site
    # Ignore requests from other sites. Otherwise another site could trigger our alert at will, by
    # exceeding its own limits.
    own = members + (f',owner="site/{site.name}"' if site else ',owner!="other"')
    gateways = f'namespace="{subject.namespace}",pod=~"{subject.name}-gateway-[^-]+-[^-]+"'
    return _alert(
        "DWCPLimitReached",
        f"count by (limit, owner) ({rate % own}) > scalar(count(dwcp_ready{{{members}}})) / 2"
        f" or count by (limit, owner) ({rate % gateways})",
        "5m",
        "warning",
        f"{subject.namespace}/{subject.name}: the limit "
        "{{ $labels.limit }} is being hit repeatedly by {{ $labels.owner }}.",
    )


def _member_alerts(subject: Subject) -> Iterator[Object]:
    selector = f"{{{_labels(subject)}}}"
    where = f"{subject.namespace}/{subject.name}"
    yield _alert(
        "DWCPClockSkew",
        f"max by (pod) (abs(dwcp_clock_skew_seconds{selector})) >= {CLOCK_SKEW_S}",
        "5m",
        "warning",
        f"{where}: the clock of {{{{ $labels.pod }}}} differs from those of the other members.",
    )
    yield _alert(
        "DWCPDocumentsNearlyFull",
        f"max(dwcp_documents_size_bytes{selector} / dwcp_documents_share_bytes{selector}) > 0.8",
        "5m",
        "warning",
        f"{where}: shared documents use more than 80% of the space allowed for them.",
    )
    yield _alert(
        "DWCPFileDamaged",
        f"max by (pod) (increase(dwcp_file_damage_total{selector}[1h])) > 0",
        "0m",
        "warning",
        f"{where}: {{{{ $labels.pod }}}} has found damage in its files. Check its disk.",
    )
    yield _alert(
        "DWCPInternalError",
        f"max(increase(dwcp_internal_errors_total{selector}[1h])) > 0",
        "0m",
        "warning",
        f"{where}: an operation has failed because of a bug.",
    )


def _of_schedules(subject: Subject, metric: str, more_labels: str = "") -> str:
    """A query for one of the operator's metrics about this cluster's DWCPBackups.

    While the operator is down, the query returns the last known values.
    """
    labels = f'backup_namespace="{subject.namespace}",backup_cluster="{subject.name}"'
    series = f"{metric}{{{labels}{more_labels}}}"
    return f"{series} or (last_over_time({series}[30d]) unless on () dwcp_operator_leader == 1)"


def _backup_alert(subject: Subject) -> Object:
    deadline = _of_schedules(subject, "dwcp_operator_backup_deadline_timestamp_seconds")
    return _alert(
        "DWCPBackupTooOld",
        f"max by (backup) ({deadline}) < time()",
        "5m",
        "warning",
        f"{subject.namespace}/{subject.name}: the DWCPBackup "
        "{{ $labels.backup }} has not succeeded for too long.",
    )


def _audit_alerts(subject: Subject) -> Iterator[Object]:
    """Alerts about audit archives.

    Members keep only the recent rows of the audit log. A scheduled DWCPBackup can copy the rows to
    an *archive* before they are dropped. Archives that are written in other ways have no alerts.
    """
    where = f"{subject.namespace}/{subject.name}"
    gap_time = "dwcp_operator_audit_gap_timestamp_seconds"
    every = _of_schedules(subject, gap_time)
    started = _of_schedules(subject, gap_time, f',archive!="{NO_ARCHIVE}"')
    # Keep only one series per DWCPBackup. At a DWCPBackup's first success, the label `archive`
    # changes from NO_ARCHIVE to the archive's id, which starts a second series. While the operator
    # is down, the query looks back 30 days and may find both series. Prefer the one with the id.
    schedules = f"max by (backup, archive) (({started}) or on (backup) ({every}))"

    def members_report(metric: str, above: float) -> str:
        median = f"quantile by (archive) (0.5, {metric}{{{_labels(subject)}}})"
        return f"{schedules} and on (archive) {median} > {above}"

    yield _alert(
        "DWCPAuditArchiveBehind",
        members_report("dwcp_audit_unarchived_ratio", 0.5),
        "1m",
        "warning",
        f"{where} will drop audit rows unless {{{{ $labels.backup }}}} archives them soon.",
    )
    # The members reset `dwcp_audit_rows_lost` at the DWCPBackup's next run, perhaps before
    # Prometheus has scraped the value. That run records the lost rows as a *gap* in the archive. So
    # we also alert if a gap was recorded recently.
    recent_gap = f"({schedules} > 0) > time() - {GAP_ALERT_S}"
    yield _alert(
        "DWCPAuditRowsLost",
        f"({members_report('dwcp_audit_rows_lost', 0)}) or {recent_gap}",
        "0m",
        "critical",
        f"{where}: the audit archive of {{{{ $labels.backup }}}} has a new gap.",
    )


def _certificate_alerts(subject: Subject) -> Iterator[Object]:
    """Alerts about expiring certificates, both in running servers and in Secrets."""
    where = f"{subject.namespace}/{subject.name}"
    namespace = subject.namespace
    pods = f'namespace="{namespace}",pod=~"{subject.name}-([0-9]+|gateway-[^-]+-[^-]+)"'
    secrets = f'certificate_namespace="{namespace}",certificate_cluster="{subject.name}"'
    which = "{{ $labels.certificate }}{{ $labels.secret }}"

    def has_passed(moment: str) -> str:
        name = f"certificate_{moment}_timestamp_seconds"
        return (
            f"min by (certificate) (dwcp_{name}{{{pods}}}) < time() or "
            f"min by (secret, file) (dwcp_operator_{name}{{{secrets}}}) < time()"
        )

    yield _alert(
        "DWCPCertificateExpiring",
        has_passed("renew_by"),
        "1m",
        "warning",
        f"{where}: the certificate {which} has not been renewed in time.",
    )
    yield _alert(
        "DWCPCertificateExpired",
        has_passed("expiry"),
        "1m",
        "critical",
        f"{where}: the certificate {which} has expired, so clients cannot connect.",
    )
    failures = f'dwcp_tls_handshakes_failed_total{{{pods},reason="client-certificate-expired"}}'
    yield _alert(
        "DWCPClientCertificateExpired",
        f"sum(increase({failures}[15m])) > 0",
        "0m",
        "warning",
        f"{where}: a gateway refuses a client whose certificate has expired.",
    )


def _stale_status_alert(subject: Subject) -> Object:
    """The alert that fires when the operator has stopped updating the cluster's status."""
    # We check whether the timestamp changes, not how old it is. This works even if clocks differ,
    # or if the metric is missing.
    cluster = f'cluster_namespace="{subject.namespace}",cluster_name="{subject.name}"'
    return _alert(
        "DWCPStatusStale",
        f"absent(changes(dwcp_operator_last_seen_timestamp_seconds{{{cluster}}}[2m]) > 0)",
        "3m",
        "warning",
        f"{subject.namespace}/{subject.name}: no operator updates the status, or Prometheus does "
        "not scrape the operator.",
    )


def _alert(name: str, expression: str, lasting: str, severity: str, summary: str) -> Object:
    return {
        "alert": name,
        "expr": expression,
        "for": lasting,
        "labels": {"severity": severity},
        "annotations": {"summary": summary, "runbook": f"docs/how-to/alerts.md#{name.lower()}"},
    }


def dashboard(subject: Subject) -> Object:
    """The ConfigMap with a Grafana dashboard of this cluster."""
    board = {
        "uid": f"dwcp-{subject.cluster_id[:12]}",
        "title": f"DWCP {subject.namespace}/{subject.name}",
        "tags": ["dwcp"],
        "schemaVersion": 39,
        "refresh": SCRAPE_INTERVAL,
        "time": {"from": "now-1h", "to": "now"},
        "panels": [
            _panel(number, title, query % _labels(subject), unit)
            for number, (title, query, unit) in enumerate(_PANELS)
        ],
    }
    metadata = subject.metadata(subject.dashboard_map)
    metadata["labels"] = {**metadata["labels"], DASHBOARD_LABEL: "1"}
    data = {f"{subject.namespace}-{subject.name}.json": json.dumps(board, indent=1)}
    return manifest("v1", "ConfigMap", metadata, data=data)


def _panel(number: int, title: str, query: str, unit: str) -> Object:
    return {
        "id": number + 1,
        "title": title,
        "type": "timeseries",
        "gridPos": {"h": 8, "w": 12, "x": 12 * (number % 2), "y": 8 * (number // 2)},
        "fieldConfig": {"defaults": {"unit": unit}, "overrides": []},
        "targets": [{"refId": "A", "expr": query}],
    }
