"""The web console's actions as patches of the resource, with the planner's preview of each."""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn

import aiohttp
import yaml

from dwcp import errors
from dwcp.wire.codes import Code
from dwcp.wire.epoch_chain import RecordChain
from dwcp_console.actions import Action, Preview
from dwcp_operator.cluster.metrics import OperatorMetrics
from dwcp_operator.cluster.offers import offers_of
from dwcp_operator.cluster.reconciler import Reconciler
from dwcp_operator.errors import StoreError, UnreadableError
from dwcp_operator.plan.agreement import Agreement, agreement, verified_reports
from dwcp_operator.plan.desired_state import desired, rollout
from dwcp_operator.plan.forecast import forecast
from dwcp_operator.plan.observation import Observed, SiteRule
from dwcp_operator.plan.settings import with_settings
from dwcp_operator.plan.steps import ReportFault, Step, WaitFor, WaitReason
from dwcp_operator.platform import Platform
from dwcp_operator.resource.cluster import (
    HAND_OVER_ANNOTATION,
    REMOVE_MEMBERS_ANNOTATION,
    ClusterStatus,
    DWCPCluster,
)
from dwcp_operator.resource.sites import slot_urls
from dwcp_operator.status.progress import activities, waiting

Tree = dict[str, Any]
APPLIED: Final = "The change is saved. The cluster carries it out now."
BACKUP_STEPS: Final = (
    "downloading the data from a member",
    "verifying the backup, from the genesis to its last entry",
)


def refuse(message: str) -> NoReturn:
    """Refuse an action that does not fit the cluster's state."""
    raise errors.Refused(Code.FAILED_PRECONDITION, message) from None


@dataclass(frozen=True, slots=True)
class ClusterView:
    """A cluster as the operator's next round would see it."""

    cluster: DWCPCluster
    status: ClusterStatus | None
    observed: Observed
    chain: RecordChain

    @property
    def _members(self) -> tuple[str, ...]:
        return tuple(member.name for member in self.observed.members)

    @property
    def _agreed(self) -> Agreement:
        return agreement(
            verified_reports(self.observed), len(self._members), self.chain.current.trust
        )

    def patch(self, action: Action) -> Tree:
        """The action as a merge patch. Raises errors.Refused."""
        own = [member.name for member in self.observed.own(self._members)]
        offers = offers_of(self.cluster.spec.manifest(), own, self._agreed.primary)
        offer = next(one for one in offers if one.kind == action.kind)
        if offer.refusal:
            refuse(offer.refusal)
        if offer.choices and action.value not in offer.choices:
            refuse(f"choose one of {', '.join(offer.choices)}")
        if action.kind == "scale":
            return {"spec": {"replicas": int(action.value)}}
        if action.kind == "mode":
            return {"spec": {"mode": action.value}}
        if action.kind == "replace":
            names = self.cluster.removals.intersection(self._members) | {action.value}
            return _annotation(REMOVE_MEMBERS_ANNOTATION, ",".join(sorted(names)))
        agreed = self._agreed
        if agreed.primary is None:
            refuse("the members are choosing a leader: try again in a moment")
        return _annotation(HAND_OVER_ANNOTATION, f"{agreed.epoch}/{agreed.view}")

    def confirmed_patch(self, action: Action) -> Tree:
        """The patch, if it and the resource are still as in the preview. Raises errors.Refused."""
        patch = self.patch(action)
        # The user confirmed the steps of the preview. On a changed resource, the same patch could
        # do something else.
        if action.basis != self._basis(patch):
            refuse("the cluster has changed since the preview. Nothing was written: preview again")
        return patch

    def preview(self, action: Action) -> Preview:
        """What the operator would do with the patched resource. Raises errors.Refused."""
        patch = self.patch(action)
        tree = self.cluster.model_dump(mode="json", by_alias=True, exclude_none=True)
        merge(tree, patch)
        after = DWCPCluster.model_validate(tree)
        now_ms = time.time_ns() // 1_000_000
        asked = desired(after, rollout(after, self.status), now_ms, self._members)
        if (site := after.spec.site) is not None:  # its lists take the same steps as orders
            count = len(self.observed.own(self._members)) if after.spec.policy else asked.count
            rule = SiteRule(site.name, slot_urls(site.address), has_policy=False, turn=None)
            asked = replace(asked, site=rule, count=count)
        wanted = with_settings(asked, self.chain.current, after.spec)
        expected = forecast(wanted, self.observed)
        warnings = list(_warnings(expected.remaining))
        if action.kind == "mode" and wanted.mode.forced:
            warnings.append(
                f"An administrator has forced the mode {wanted.mode.forced}. It stays until "
                "`dwcp admin force-mode release`."
            )
        words = tuple(map(_words, expected.steps))
        return Preview(yaml.safe_dump(patch), words, tuple(warnings), self._basis(patch))

    def _basis(self, patch: Tree) -> str:
        known = [self.cluster.spec.manifest(), self.cluster.metadata.annotations, patch]
        text = json.dumps(known, sort_keys=True).encode()
        return hashlib.sha256(self.chain.genesis.hash() + text).hexdigest()


async def view_of(platform: Platform, http: aiohttp.ClientSession) -> ClusterView:
    """Observe a cluster without changing it. Raises errors.Refused, and the platform's errors."""
    try:
        observation = await Reconciler(platform, http, OperatorMetrics()).observe()
    except (StoreError, UnreadableError) as error:
        refuse(str(error))
    if observation is None:
        refuse("the cluster has not started yet")
    return ClusterView(platform.state.cluster, platform.state.status, *observation)


def merge(tree: Tree, patch: Tree) -> None:
    """Apply a merge patch that removes nothing."""
    for key, value in patch.items():
        if isinstance(value, dict):
            merge(tree.setdefault(key, {}), value)
        else:
            tree[key] = value


def _annotation(name: str, value: str) -> Tree:
    return {"metadata": {"annotations": {name: value}}}


def _words(step: Step) -> str:
    return waiting([step]) if isinstance(step, WaitFor) else activities([step])


def _warnings(remaining: tuple[Step, ...]) -> Iterator[str]:
    for step in remaining:
        match step:
            case WaitFor(WaitReason.PAUSED):
                yield "The cluster is paused. Nothing happens until you remove `dwcp.dev/paused`."
            case WaitFor(WaitReason.QUORUM):
                yield "Too few members vote. The change waits until enough of them are back."
            case ReportFault():
                yield "A member needs attention: see the overview."
            case _:
                yield f"After these steps, the cluster is still {_words(step)}."
