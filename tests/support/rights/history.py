"""Random changes of clients on real processes, and the rule that must hold during each.

The rule: at no log position can a key do more than the old or the new manifest allows. Rights
change only with an epoch record, and the chain keeps each record that changes them. So every log
position is covered if we give each record to a store, and try every key that ever existed. Once a
change is applied, the running members must allow exactly what the new manifest does.
"""

import asyncio
import json
import time
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any

from dwcp import Client, Ed25519Signer
from dwcp._kv.rights import DENIED
from dwcp_operator.local.layout import Layout, read_supervisor
from dwcp_operator.local.manifests.apply import apply
from dwcp_operator.local.processes import find_supervisor
from dwcp_operator.resource.access import rotation_annotation
from dwcp_operator.resource.manifest import load_manifest
from dwcp_protocol.messages import operations as wire
from dwcp_protocol.messages.audit import ArchiveListRequest
from dwcp_protocol.messages.records import EpochRecord
from dwcp_replica.store.kv.keystore import KeyStore
from dwcp_runtime.files.client_directory import read_directory
from dwcp_sim.world.memory_records import MemoryRecords
from support.cli.sites import Site, Sites

Entry = dict[str, Any]
Probe = tuple[str, str]

DEFAULT: Entry = {"name": "default", "read": [""], "write": [""], "admin": True, "audit": True}
NAMES = ("web", "jobs", "batch")
PREFIXES = ("", "shared/", "shared/a/", "paris/", "ohio/")
KEYS = ("shared/a/1", "shared/b", "paris/1", "ohio/1")
WRITABLE_BY_PARIS = ("shared/", "paris/")
PROBES: dict[Probe, Any] = {
    **{("read", key): wire.RangeRequest(key.encode()) for key in KEYS},
    **{("write", key): wire.PutRequest(key.encode()) for key in KEYS},
    ("admin", ""): wire.AlarmRequest("GET"),
    ("audit", ""): ArchiveListRequest(),
}
EDITS = ("add", "change", "rotate", "rotate all", "rotate and widen", "revoke")
ACCIDENTS = ("nothing", "thief", "crash", "restore", "recover")


@dataclass(frozen=True)
class Step:
    """An edit of the manifest, and what happens while it is applied."""

    edit: str
    accident: str = "nothing"


def random_steps(random: Random) -> list[Step]:
    """Each edit and each accident at least once. A site may make ten changes at once."""
    edits = [*EDITS, *random.choices(EDITS, k=2)]
    accidents = [*ACCIDENTS, "crash", "thief", "nothing"]
    random.shuffle(edits)
    random.shuffle(accidents)
    return [Step(edit, accident) for edit, accident in zip(edits, accidents, strict=True)]


def _allowed_by(results: list[wire.Result]) -> set[Probe]:
    for result in results:
        assert not isinstance(result, wire.Failure) or result == DENIED, result
    answers = zip(PROBES, results, strict=True)
    return {probe for probe, result in answers if not isinstance(result, wire.Failure)}


def _allowed_in(record: EpochRecord, key: bytes) -> set[Probe]:
    store = KeyStore(MemoryRecords())
    store.enter(record)
    store.begin_entry(0)
    return _allowed_by([store.execute(request, 10_000, key)[0] for request in PROBES.values()])


class History:
    """A cluster whose clients change. With sites, these are the clients of paris."""

    def __init__(self, sites: Sites, random: Random, *, has_sites: bool) -> None:
        self.patience_s = 60
        self._sites = sites
        self._random = random
        self._has_sites = has_sites
        self._clients = {"default": DEFAULT, "web": {"name": "web", "read": ["shared/a/"]}}
        self._names = list(NAMES)
        self._annotations: dict[str, str] = {}
        self._known_keys: set[bytes] = set()
        self._checked: set[bytes] = set()
        if has_sites:
            self._operators = sites.found()
        else:
            self._operators = [sites.new("alone")]
            self._own.spec = {"mode": "Internet"}
        self._up()
        self._new_records()

    @property
    def _own(self) -> Site:
        return self._operators[0]

    def run(self) -> None:
        """Take random steps."""
        for step in random_steps(self._random):
            self.take(step)

    def take(self, step: Step) -> None:
        """Make a change, and check all that happens until it is applied."""
        print(step)
        old_clients = dict(self._clients)
        old_keys = self._keys()
        retired = self._edit(step.edit)
        records = self._apply(step.accident)

        new_keys = self._keys()
        for name in retired & new_keys.keys():
            assert new_keys[name] != old_keys[name], f"the old key of {name} is still in force"
        old = {key: self._allowed(old_clients[name]) for name, key in old_keys.items()}
        new = {key: self._allowed(self._clients[name]) for name, key in new_keys.items()}
        for record in records:
            self._check(record, old, new)
        newest = self._records()[-1]
        self._check(newest, new, new)

        for name, key in new_keys.items():
            allowed = _allowed_by(self._send(name, *PROBES.values()))
            assert allowed == new[key], f"the members do not follow the manifest for {name}"

    # --- the rule --------------------------------------------------------------------------------

    def _allowed(self, entry: Entry) -> set[Probe]:
        """What an entry of spec.clients allows, computed without the product's code."""
        allowed = {("admin", "")} if entry.get("admin") and not self._has_sites else set()
        if entry.get("audit"):
            allowed.add(("audit", ""))
        for key in KEYS:
            if key.startswith(tuple(entry.get("read", ()))):
                allowed.add(("read", key))
            is_in_policy = key.startswith(WRITABLE_BY_PARIS) or not self._has_sites
            if is_in_policy and key.startswith(tuple(entry.get("write", ()))):
                allowed.add(("write", key))
        return allowed

    def _check(
        self, record: EpochRecord, old: dict[bytes, set[Probe]], new: dict[bytes, set[Probe]]
    ) -> None:
        for client in record.clients:
            if client.name.endswith(".paris") or not self._has_sites:
                self._known_keys.add(client.key)
        for key in self._known_keys | old.keys():
            allowed = _allowed_in(record, key)
            is_within = allowed <= old.get(key, set()) or allowed <= new.get(key, set())
            assert is_within, f"a key can do too much in epoch {record.epoch}: {sorted(allowed)}"

    # --- edits -----------------------------------------------------------------------------------

    def _edit(self, kind: str) -> set[str]:
        """Change the manifest. Returns the names whose keys must end."""
        present = [name for name in self._names if name in self._clients]
        absent = [name for name in self._names if name not in self._clients]
        if not present or (kind == "add" and absent):
            name = self._random.choice(absent)
            self._clients[name] = self._random_entry(name)
            return set()
        name = self._random.choice(present)
        if kind in ("add", "change"):
            self._clients[name] = self._random_entry(name)
            return set()
        if kind == "revoke":
            del self._clients[name]
            self._names[self._names.index(name)] += "-new"  # a removed client's name stays taken
            return {name}
        if kind == "rotate and widen":
            self._clients[name] = {"name": name, "read": [""], "write": ["shared/"]}
        rotated = list(self._clients) if kind == "rotate all" else [name]
        for name in rotated:
            self._annotations[rotation_annotation(name)] = self._random.randbytes(4).hex()
        return set(rotated)

    def _random_entry(self, name: str) -> Entry:
        return {
            "name": name,
            "read": self._random.sample(PREFIXES, self._random.randrange(3)),
            "write": self._random.sample(PREFIXES, self._random.randrange(3)),
            "admin": not self._has_sites and self._random.random() < 0.3,
            "audit": self._random.random() < 0.3,
        }

    # --- accidents -------------------------------------------------------------------------------

    def _apply(self, accident: str) -> list[EpochRecord]:
        """Apply the manifest. Returns the records on the way, also of a cluster that has ended."""
        records = []
        if accident == "thief":  # the worst that a client can do: nobody can write any more
            self._send("default", wire.AlarmRequest("ACTIVATE", "CORRUPT"))
        elif accident == "crash":
            self._save()
            time.sleep(self._random.random())  # this chooses the moment of the crash
            supervisor = find_supervisor(read_supervisor(Layout(self._own.root)))
            supervisor.kill()
            self._own.wait("the supervisor is gone", self._has_no_supervisor)
        elif accident in ("restore", "recover"):
            for operator in self._operators:
                operator.here("down")
            records += self._new_records()
            self._save()
            self._start_again(keeps_keys=accident == "recover")
        self._up()
        if accident == "thief":
            self._send("default", wire.AlarmRequest("DEACTIVATE", "CORRUPT"))
        return records + self._new_records()

    def _has_no_supervisor(self) -> bool:
        return find_supervisor(read_supervisor(Layout(self._own.root))) is None

    def _start_again(self, *, keeps_keys: bool) -> None:
        """Start a new cluster from the volumes of the stopped one."""
        backups = [site.share_backup() for site in self._operators if self._has_sites]
        self._annotations = {}
        if not keeps_keys:  # as at a new place, which has only the data and the manifest
            for number, name in enumerate(self._clients):
                Layout(self._own.root).client_key(number, name).unlink(missing_ok=True)
        for operator in self._operators:
            operator.ok("recover", *backups, "--yes")
        if self._has_sites:
            for site in self._operators:
                site.wait_for_policy(1)

    # --- the cluster -----------------------------------------------------------------------------

    def _manifest(self) -> Path:
        file = Path(self._own.manifest(clients=list(self._clients.values())))
        tree = json.loads(file.read_text())
        tree["metadata"]["annotations"] = self._annotations
        file.write_text(json.dumps(tree))
        return file

    def _save(self) -> None:
        apply(Layout(self._own.root), load_manifest(self._manifest()))

    def _up(self) -> None:
        options = ("--detach", "--gateway", "off", "--timeout", f"{self.patience_s}s")
        result = self._own.dwcp("up", "-f", str(self._manifest()), *options)
        assert result.returncode == 0, f"the change is not applied: {result.stdout}{result.stderr}"

    def _records(self) -> list[EpochRecord]:
        files = read_directory(self._own.root)
        return [files.genesis.record, *(certified.record for certified in files.records)]

    def _new_records(self) -> list[EpochRecord]:
        records = [record for record in self._records() if record.hash() not in self._checked]
        self._checked.update(record.hash() for record in records)
        return records

    def _signer(self, name: str) -> Ed25519Signer:
        number = list(self._clients).index(name)
        return Ed25519Signer.load(Layout(self._own.root).client_key(number, name))

    def _keys(self) -> dict[str, bytes]:
        return {name: self._signer(name).public_key for name in self._clients}

    def _send(self, name: str, *requests: Any) -> list[wire.Result]:
        files = read_directory(self._own.root)
        signer = self._signer(name)

        async def send() -> list[wire.Result]:
            async with Client.connect(files.genesis, signer, records=files.records) as client:
                answer = await client.execute(*requests, timeout_ms=30_000)
            return list(answer.results)

        return asyncio.run(send())
