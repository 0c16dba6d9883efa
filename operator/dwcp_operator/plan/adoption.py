"""Decides how a new resource starts if an earlier cluster with its name has left volumes.

Original volumes remember every vote, so their members can go on. A copy has forgotten the votes
since it was made, and its member could vote twice (epochs.md, On disk first). Copies therefore only
supply the data of a new cluster. Only adoption is automatic, because it cannot lose anything.

The user's answer names the resource's UID. An answer that Git or a backup brings back with a later
resource does not count, or it could hide newer data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dwcp_operator.resource.cluster import BOOTSTRAP_ANNOTATION, ORIGINAL_ANNOTATION

TAG_LENGTH: Final = 8
WAIT: Final = "wait"
"""In place of an answer: never start empty. A manifest from Git looks like a new cluster's."""
DESCRIBED_MAX: Final = 3
"""How many clusters a message describes. It must fit into a condition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retained:
    """What is left of one earlier cluster.

    - `members`: the members of its last epoch; None if its genesis is missing
    - `quorum`: how many of them make a quorum
    - `originals`, `copies`: the members, also former ones, that have a claim of this kind
    - `obstacle`: why this resource cannot continue it, whatever the volumes are
    - `recovered_from`: the id of the cluster from whose volumes it was recovered
    - `has_other_backup`: the resource names a backup from which this cluster did not start
    - `lacks_backup`: the resource is a site, and names no backup that all sites recover from
    - `has_other_format`: this version of DWCP cannot read its volumes
    - `has_lost_history`: its history went back, so the user may want to recover it instead
    """

    cluster_id: str
    members: tuple[str, ...] | None = None
    quorum: int = 1
    originals: frozenset[str] = frozenset()
    copies: frozenset[str] = frozenset()
    obstacle: str = ""
    recovered_from: str | None = None
    has_other_backup: bool = False
    lacks_backup: bool = False
    has_other_format: bool = False
    has_lost_history: bool = False

    @property
    def tag(self) -> str:
        """The start of the id, as in the names of its objects."""
        return self.cluster_id[:TAG_LENGTH]

    def last(self, names: frozenset[str]) -> list[str]:
        """These names without those of former members."""
        return sorted(names if self.members is None else names & {*self.members})

    @property
    def is_adoptable(self) -> bool:
        """Whether a quorum can start. It replaces the members without an original volume."""
        is_known = self.members is not None and not self.obstacle
        return is_known and len(self.last(self.originals)) >= self.quorum

    @property
    def is_recoverable(self) -> bool:
        """Whether any volume of its last members is there, and can be used."""
        has_volume = bool(self.last(self.originals | self.copies))
        return has_volume and not self.lacks_backup and not self.has_other_format


@dataclass(frozen=True, slots=True, kw_only=True)
class NewResource:
    """A resource without a cluster. `is_restored`: a backup tool has created it."""

    namespace: str
    name: str
    uid: str
    answer: str = ""
    has_backup: bool = False
    is_restored: bool = False

    @property
    def choice(self) -> str:
        """The user's answer, if it was given for this resource."""
        choice, _, tag = self.answer.partition("@")
        return choice if tag == self.uid[:TAG_LENGTH] else ""

    def command(self, choice: str) -> str:
        """The command that gives this answer."""
        return (
            f"`kubectl annotate dwcp {self.name} -n {self.namespace} --overwrite "
            f"{BOOTSTRAP_ANNOTATION}={choice}@{self.uid[:TAG_LENGTH]}`"
        )


@dataclass(frozen=True, slots=True)
class Start:
    """The ids of the cluster to continue, and of the one whose volumes supply the first state."""

    adopted_id: str | None = None
    recovered_from: str | None = None


@dataclass(frozen=True, slots=True)
class Doubt:
    """Nothing may start. `message` says why, and what the user can do."""

    message: str


def decide(resource: NewResource, retained: Sequence[Retained]) -> Start | Doubt:
    """How the resource starts, given what earlier clusters with its name have left."""
    if resource.choice == "new":
        return Start()
    for one in retained:
        if resource.choice == f"adopt:{one.tag}" and one.is_adoptable:
            return Start(one.cluster_id, one.recovered_from)
        if resource.choice == f"recover:{one.tag}" and one.is_recoverable:
            return Start(recovered_from=one.cluster_id)
    replaced = {one.recovered_from for one in retained if one.members is not None}
    current = [one for one in retained if one.cluster_id not in replaced]
    if not resource.choice:
        if not (retained or resource.is_restored or resource.answer == WAIT):
            return Start()
        if len(current) == 1 and _is_beyond_doubt(current[0]):
            return Start(current[0].cluster_id, current[0].recovered_from)
    return Doubt(" ".join(_sentences(resource, current)))


def _is_beyond_doubt(one: Retained) -> bool:
    if one.has_lost_history:
        return False
    return one.is_adoptable and one.originals >= {*(one.members or ())} and not one.has_other_backup


def _sentences(resource: NewResource, retained: Sequence[Retained]) -> Iterator[str]:
    if not retained:
        yield "Nothing was started: no volumes of an earlier cluster have been restored yet."
    else:
        which = "an earlier cluster" if len(retained) == 1 else f"{len(retained)} earlier clusters"
        yield f"Nothing was started, because {which} had this name."
    if resource.choice:
        yield f"The answer {resource.choice[:40]} is not possible."
    elif resource.answer not in ("", WAIT):
        yield f"The annotation {BOOTSTRAP_ANNOTATION} is ignored: it is not for this resource."
    how = "from spec.bootstrap.backup, ignoring all volumes" if resource.has_backup else "empty"
    for one in retained[:DESCRIBED_MAX]:
        yield from _options(resource, one)
    yield f"To start {how}: {resource.command('new')}."


def _options(resource: NewResource, one: Retained) -> Iterator[str]:
    originals = one.last(one.originals)
    copies = one.last(one.copies)
    missing = "" if one.members is None else len(one.members) - len(originals) - len(copies)
    counts = f"{len(originals)} original, {len(copies)} copied"
    yield f"Volumes of cluster {one.tag}: {counts}{f', {missing} missing' if missing else ''}."
    if one.has_lost_history:
        yield "Its history went back, so adopt it only if the right volumes are in place again."
    if one.is_adoptable:
        yield f"To adopt it: {resource.command(f'adopt:{one.tag}')}."
    elif one.obstacle:
        yield f"It cannot be adopted: {one.obstacle}."
    if one.is_recoverable:
        yield (
            "To recover its data into a new cluster with new keys: "
            f"{resource.command(f'recover:{one.tag}')}."
        )
    if copies and not one.obstacle:
        yield (
            "To adopt it if these claims are bound to the original disks, and never for snapshots: "
            f"`kubectl annotate pvc -n {resource.namespace} -l dwcp.dev/cluster-id={one.cluster_id}"
            f" --overwrite {ORIGINAL_ANNOTATION}={resource.uid}`."
        )
