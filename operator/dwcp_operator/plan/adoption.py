"""Decides how a new resource starts if an earlier cluster with its name has left volumes.

The Kubernetes operator calls `decide` before it creates anything. There are three ways to start:

- *Adopt* the earlier cluster: its members go on with their original volumes.
- *Recover* its data into a new cluster. This is the only use for copies of volumes. A copy lacks
  the votes since it was made, so its member could vote twice (epochs.md, On disk first).
- Start a *new* cluster, and ignore the volumes.

Only adoption is automatic, because it cannot lose anything. In any doubt, the user must *answer*
with an annotation. The answer includes the resource's UID. Otherwise Git or a backup could bring
an old answer back with a later resource, which would then ignore newer data.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dwcp_operator.resource.cluster import BOOTSTRAP_ANNOTATION, ORIGINAL_ANNOTATION

TAG_LENGTH: Final = 8
WAIT: Final = "wait"
"""This value of the annotation forbids an empty start, as while volumes are being restored."""
DESCRIBED_MAX: Final = 3
"""How many clusters a message describes. It must fit into a condition."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Retained:
    """What is left of one earlier cluster.

    - `members`: the members of its last epoch; None if its genesis is missing
    - `quorum`: how many of them make a quorum
    - `originals`, `copies`: the members, also former ones, with an original or a copied volume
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
        """The first characters of the cluster's id, as in the names of its Kubernetes objects."""
        return self.cluster_id[:TAG_LENGTH]

    def last(self, names: frozenset[str]) -> list[str]:
        """Keep only those names that were members in the last epoch, and sort them."""
        return sorted(names if self.members is None else names & {*self.members})

    @property
    def is_adoptable(self) -> bool:
        """Whether a quorum has its original volumes. The other members can then be replaced."""
        is_known = self.members is not None and not self.obstacle
        return is_known and len(self.last(self.originals)) >= self.quorum

    @property
    def is_recoverable(self) -> bool:
        """Whether any volume of its last members is there, and can be used."""
        has_volume = bool(self.last(self.originals | self.copies))
        return has_volume and not self.lacks_backup and not self.has_other_format


@dataclass(frozen=True, slots=True, kw_only=True)
class NewResource:
    """A resource that has no cluster yet. `is_restored` is true if a backup tool created it."""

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
    """How to start: by adopting a cluster, from the data of a cluster, or with neither."""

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
    for earlier in retained:
        if resource.choice == f"adopt:{earlier.tag}" and earlier.is_adoptable:
            return Start(earlier.cluster_id, earlier.recovered_from)
        if resource.choice == f"recover:{earlier.tag}" and earlier.is_recoverable:
            return Start(recovered_from=earlier.cluster_id)
    replaced = {earlier.recovered_from for earlier in retained if earlier.members is not None}
    current = [earlier for earlier in retained if earlier.cluster_id not in replaced]
    if not resource.choice:
        if not (retained or resource.is_restored or resource.answer == WAIT):
            return Start()
        if len(current) == 1 and _is_beyond_doubt(current[0]):
            return Start(current[0].cluster_id, current[0].recovered_from)
    return Doubt(" ".join(_sentences(resource, current)))


def _is_beyond_doubt(earlier: Retained) -> bool:
    if earlier.has_lost_history or earlier.has_other_backup:
        return False
    has_all_originals = earlier.originals.issuperset(earlier.members or ())
    return earlier.is_adoptable and has_all_originals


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
    for earlier in retained[:DESCRIBED_MAX]:
        yield from _options(resource, earlier)
    yield f"To start {how}: {resource.command('new')}."


def _options(resource: NewResource, earlier: Retained) -> Iterator[str]:
    originals = earlier.last(earlier.originals)
    copies = earlier.last(earlier.copies)
    missing = 0 if earlier.members is None else len(earlier.members) - len(originals) - len(copies)
    counts = f"{len(originals)} original, {len(copies)} copied"
    if missing:
        counts += f", {missing} missing"
    yield f"Volumes of cluster {earlier.tag}: {counts}."
    if earlier.has_lost_history:
        yield "Its history went back, so adopt it only if the right volumes are in place again."
    if earlier.is_adoptable:
        yield f"To adopt it: {resource.command(f'adopt:{earlier.tag}')}."
    elif earlier.obstacle:
        yield f"It cannot be adopted: {earlier.obstacle}."
    if earlier.is_recoverable:
        yield (
            "To recover its data into a new cluster with new keys: "
            f"{resource.command(f'recover:{earlier.tag}')}."
        )
    if copies and not earlier.obstacle:
        yield (
            "To adopt it if these claims are bound to the original disks, and never for snapshots: "
            f"`kubectl annotate pvc -n {resource.namespace} "
            f"-l dwcp.dev/cluster-id={earlier.cluster_id} "
            f"--overwrite {ORIGINAL_ANNOTATION}={resource.uid}`."
        )
