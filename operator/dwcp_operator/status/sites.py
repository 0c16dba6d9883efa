"""Computes the status fields for a cluster with sites.

A new version of the policy takes effect once enough sites approve it. Each site publishes a signed
notice, which tells the other sites which policy it wants. The class `Notices` holds the notices
that we have received. `Notices.standing` is the state of our own site.

Some texts here come from other sites, which may be hostile. The function `plain` makes those texts
safe to display.
"""

from collections.abc import Iterator

from dwcp_operator.plan.notices import Notices
from dwcp_operator.plan.site import Standing
from dwcp_operator.resource.cluster import ClusterStatus
from dwcp_operator.resource.sites import (
    HOW_TO,
    OwnSite,
    PolicyStatus,
    SiteStatus,
    origin_line,
    policy_line,
)
from dwcp_operator.status.concerns import Concern
from dwcp_operator.status.conditions import condition
from dwcp_operator.status.phrases import listed
from dwcp_operator.status.situation import Situation
from dwcp_operator.status.verdict import Reason, Verdict
from dwcp_protocol.cluster.site_rules import approvals_missing, dominance, veto
from dwcp_protocol.messages.quorum import faults
from dwcp_protocol.messages.records import Origin
from dwcp_protocol.messages.sites import Policy, Site, Sites
from dwcp_protocol.messages.status import plain
from dwcp_runtime.text.differences import describe_allowance, differences


def policy_status(notices: Notices, site_id: str, origin: Origin | None) -> PolicyStatus:
    """Describe the agreed policy and the next one.

    If the cluster is restored from a backup, `origin` identifies that backup.
    """
    standing = notices.standing
    following = notices.next_policy()
    agreed = standing.agreed if standing.is_founded else None
    changes = list(differences(agreed, following)) if agreed and following else []
    if following and (allowance := describe_allowance(following)):
        changes.append(allowance)
    return PolicyStatus(
        site=standing.name,
        line=policy_line(OwnSite(name=standing.name, address=standing.address), standing.key),
        site_id=site_id,
        key=standing.key.hex(),
        origin=origin_line(origin) if origin and standing.genesis is None else None,
        version=agreed.version if agreed else None,
        differs=True if _policy_differs(standing) else None,
        pending=pending_text(notices),
        changes=tuple(map(plain, changes)),
    )


def with_sites(
    status: ClusterStatus, before: ClusterStatus | None, seen: Situation, notices: Notices, now: str
) -> ClusterStatus:
    """Add the sites to a status.

    The condition SitesIndependent replaces the conditions ZonesSpread and NodesSpread.
    """
    standing = notices.standing
    agreed = standing.agreed if standing.is_founded else None
    previous = before.conditions if before else ()
    old = next((shown for shown in previous if shown.type == "SitesIndependent"), None)
    new = condition("SitesIndependent", independence(agreed), status.observed_generation, old, now)
    kept = (
        shown for shown in status.conditions if shown.type not in ("ZonesSpread", "NodesSpread")
    )
    successors = {site.name for site in _successors(before)}
    sites = tuple(_site(site, seen, notices, successors) for site in standing.everybody)
    return status.model_copy(update={"sites": sites, "conditions": (*kept, new)})


def independence(policy: Policy | None) -> Verdict:
    """Whether the cluster survives any one hostile site."""
    if policy is None:
        return Verdict("False", Reason.NO_POLICY, "the sites have not agreed on a policy yet")
    if problem := dominance(policy):
        return Verdict("False", Reason.DOMINANT_SITE, problem)
    if problem := veto(policy):
        return Verdict("False", Reason.VETO, f"{problem}: add a site")
    return Verdict(
        "True", Reason.INDEPENDENT, "no site alone can stop the cluster or forge answers"
    )


def _site(site: Site, seen: Situation, notices: Notices, successors: set[str]) -> SiteStatus:
    notice = notices.of(site)
    version = notice.policy.version if notice and notice.policy else None
    status = site_status(site, notices.standing.sites, seen, version, notices.problem(site))
    # A silent site keeps its last word. Otherwise one lost answer would allow a second recovery.
    has_recovered = notices.has_recovered_without_us(site) if notice else site.name in successors
    return status.model_copy(update={"has_recovered": has_recovered or None})


def _successors(status: ClusterStatus | None) -> list[SiteStatus]:
    return [site for site in (status and status.sites) or () if site.has_recovered]


def why_not_recover(status: ClusterStatus | None) -> str | None:
    """Advice for a site whose cluster has a successor. One hostile site cannot cause it."""
    sites = (status and status.sites) or ()
    successors = _successors(status)
    member_count = sum(len(site.members) for site in sites)
    if sum(len(site.members) for site in successors) <= faults(member_count):
        return None
    return (
        f"join the cluster that {listed([site.name for site in successors])} have recovered "
        "without this site. A second recovery would give out the same revisions again. See "
        f"{HOW_TO}#if-the-others-have-recovered-without-you"
    )


def site_status(
    site: Site, sites: Sites | None, seen: Situation, version: int | None, problem: str | None
) -> SiteStatus:
    """Describe one site, using its members' reports.

    `version` is the policy version in the site's notice. `problem` says what is wrong with the
    site, if anything.
    """
    site_lists = sites.lists if sites else ()
    homes = {
        entry.member.name: site_list.site for site_list in site_lists for entry in site_list.members
    }
    joined = sites is not None and any(line.key == site.key for line in sites.policy.sites)
    names = tuple(name for name, home in homes.items() if joined and home == site.name)
    reports = [report for name in names if (report := seen.observed.member(name).report)]
    trips_us: dict[str, int] = {}
    for report in reports:
        for peer, trip_us in report.round_trips_us.items():
            home = homes.get(peer, site.name)
            if home != site.name:
                trips_us[home] = min(trip_us, trips_us.get(home, trip_us))
    if any(name in seen.agreed.faulty for name in names):
        problem = "has a member that is proven to lie: consider evicting the site"
    return SiteStatus(
        name=site.name,
        address=site.address,
        joined=joined,
        members=names,
        ready=sum(name in seen.good for name in names),
        versions=tuple(sorted({report.version for report in reports})),
        policy_version=version,
        round_trips_us=trips_us,
        problem=plain(f"{site.name} {problem}") if problem else problem,
    )


def pending_text(notices: Notices) -> str | None:
    """Describe the progress of the proposed policy. Returns None if no policy is proposed."""
    standing = notices.standing
    policy = notices.next_policy()
    if policy is None:
        return None
    parts = []
    if standing.is_founded and standing.agreed is not None:
        verb = "approved"
        names = [approval.site for approval in notices.approvals(policy)]
        if not names:
            # No site has approved yet, so list the sites that have the policy in their manifest.
            # Such a site approves only after it has checked any newly added sites.
            verb = "applied"
            names = [site.name for site in notices.supporters(policy)]
        missing = approvals_missing(standing.agreed, names)
        more = f", {'one' if missing == 1 else missing} more needed" if missing else ""
        parts.append(f"{verb} by {listed(names) or 'no site'}{more}")
    founder = policy.site(policy.founder or "") if standing.record is None else None
    notice = notices.of(founder) if founder else None
    if founder and notice and notice.configuration is None:
        # Other sites are joining a cluster that one site, the founder, has run alone so far. The
        # founder is not ready yet, and the other sites cannot start their members until it is. So
        # report only the founder's progress.
        problem = notices.problem(founder) or "is still making its members reachable by other sites"
        return f"version {policy.version}: {founder.name} {plain(problem)}"
    obstacles = list(notices.obstacles())
    parts.extend(obstacles or _delays(notices, policy))
    progress = "; ".join(map(plain, parts)) or "applied by all sites"
    return f"version {policy.version}: {progress}"


def _delays(notices: Notices, policy: Policy) -> Iterator[str]:
    for obstacle, names in notices.reports().items():
        yield f"{listed(names)} {'reports' if len(names) == 1 else 'report'}: {obstacle}"
    for site in notices.standing.everybody:
        notice = notices.of(site)
        their_policy = notice.policy if notice else None
        if site in notices.standing.signers and not (notice and notice.listed):
            yield f"{site.name} has not listed its members yet"
        elif notice and notice.listed and notice.listed.is_learning:
            yield f"{site.name} has yet to copy the data"
        elif their_policy and their_policy.version == policy.version and their_policy != policy:
            yield f"{site.name} has another policy with this version number"


def _policy_differs(standing: Standing) -> bool:
    """True if this site follows the agreed policy instead of the one in its manifest."""
    if standing.agreed is None or standing.pending is not None or standing.listed is None:
        return False
    return standing.wanted != standing.agreed


def site_concerns(standing: Standing, *, was_listed: bool) -> Iterator[Concern]:
    """Yield a problem if this site's manifest disagrees with the policy that is in force."""
    agreed = standing.agreed
    wanted = standing.wanted
    if agreed is None or standing.pending is not None:
        return
    if standing.listed is None:
        what = "was evicted" if was_listed else "is not part of the cluster"
        yield Concern(
            Reason.SITE_EVICTED,
            "Evicted" if was_listed else "Not joined",
            f"{standing.name} {what}: version {agreed.version} of the policy does not have this "
            f"site's key. To join, see {HOW_TO}#add-a-site",
        )
    elif _policy_differs(standing):
        what = "; ".join(differences(wanted, agreed)) if wanted else "the manifest has no policy"
        yield Concern(
            Reason.POLICY_DIFFERS,
            "Policy differs",
            f"this site follows the agreed policy, version {agreed.version}, which differs from "
            f"spec.policy ({what or 'only the version'}): apply the agreed policy, "
            "or propose a higher version",
        )
