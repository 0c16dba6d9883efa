"""The fields for a cluster of several sites (docs/how-to/sites.md). They are not in the CRD."""

from __future__ import annotations

import re
from contextlib import suppress
from ipaddress import ip_address
from typing import Annotated, Final, Literal, Self

from pydantic import Field, model_validator

from dwcp.wire import sites as wire
from dwcp.wire.members.site_rules import QUOTA_BYTES_MAX, is_address, policy_problem
from dwcp_operator.resource import rules
from dwcp_operator.resource.fields import Label, Model, Size, checked, refuse
from dwcp_runtime.addresses import join_address, split_address

SLOTS: Final = 10
"""How many replicas a site can run at once. Each takes two ports, from the site's address on."""
NAME_LENGTH_MAX: Final = 16
HOW_TO: Final = "docs/how-to/sites.md"


def slot_ports(address: str) -> range:
    """The client ports of a site's replicas. Each one's peer port is the next."""
    first = split_address(address)[1]
    return range(first, min(first + 2 * SLOTS, 65_535), 2)


def slot_urls(address: str) -> tuple[str, ...]:
    """Where a site's replicas can be."""
    host = split_address(address)[0]
    return tuple(f"https://{join_address(host, port)}" for port in slot_ports(address))


def listen_host(host: str) -> str:
    """Where a member with this public host listens. Behind NAT, no interface has that address."""
    with suppress(ValueError):
        if ip_address(host).is_loopback:
            return host
    return "127.0.0.1" if host == "localhost" else ""


def inside_url(url: str) -> str:
    """The URL at which this machine reaches one of its own members."""
    host, port = split_address(url.removeprefix("https://"))
    return f"https://{join_address(listen_host(host) or '127.0.0.1', port)}"


def _address_problem(text: str) -> str | None:
    if is_address(text) and len(slot_ports(text)) == SLOTS:
        return None
    return f"is not a host and the first of {2 * SLOTS} ports, such as paris.example:7000"


def _hex_problem(text: str) -> str | None:
    is_valid = re.fullmatch("[0-9a-f]{64}", text)
    return None if is_valid else "is not 64 hex digits: copy that site's whole line again"


Address = Annotated[str, checked(_address_problem)]
Hex = Annotated[str, checked(_hex_problem)]
SiteName = Annotated[str, Field(max_length=NAME_LENGTH_MAX), checked(rules.label_problem)]


class OwnSite(Model):
    """The site that applies this manifest."""

    name: SiteName
    address: Address


class PolicySite(Model):
    """A site's line in the policy."""

    name: SiteName
    key: Hex
    address: Address
    members: Annotated[int, Field(ge=1, lt=SLOTS)] = 1


class PolicyPrefix(Model):
    """The keys with a prefix: their quota, and the sites that may write them."""

    prefix: str
    quota: Size
    write: Annotated[tuple[Label, ...], Field(strict=False, max_length=wire.SITES_MAX)] = ()


class PolicyOrigin(Model):
    """The first state of a recovered cluster. The hash covers the revision too."""

    revision: Annotated[int, Field(ge=1, le=2**53)]
    hash: Hex


class SharedPolicy(Model):
    """What all sites apply. `wire.Policy` describes the fields."""

    version: Annotated[int, Field(ge=1, le=2**31)]
    sites: Annotated[
        tuple[PolicySite, ...], Field(strict=False, min_length=1, max_length=wire.SITES_MAX)
    ]
    prefixes: Annotated[
        tuple[PolicyPrefix, ...], Field(strict=False, min_length=1, max_length=wire.PREFIXES_MAX)
    ]
    vacant: Annotated[int, Field(ge=0, le=wire.SITES_MAX)] = 0
    allow_dominant_site: bool = False
    mode: Literal["Auto", "Datacenter", "Hybrid", "Internet"] = "Auto"
    request_timeout: Annotated[str, checked(rules.request_timeout_problem)] = "2s"
    keep_history: Annotated[str, checked(rules.age_problem)] = "1h"
    founder: Label | None = None
    origin: PolicyOrigin | None = None

    def encoded(self) -> wire.Policy:
        """The policy that is signed. It is sorted, so the order of the lines does not matter."""
        sites = (wire.Site(s.name, bytes.fromhex(s.key), s.address, s.members) for s in self.sites)
        prefixes = (
            wire.Prefix(
                one.prefix,
                min(rules.size_bytes(one.quota) or 0, QUOTA_BYTES_MAX),
                tuple(sorted({*one.write})),
            )
            for one in self.prefixes
        )
        return wire.Policy(
            version=self.version,
            sites=tuple(sorted(sites, key=lambda one: one.name)),
            prefixes=tuple(sorted(prefixes, key=lambda one: one.prefix)),
            vacant=self.vacant,
            allow_dominant_site=self.allow_dominant_site,
            mode=None if self.mode == "Auto" else self.mode,
            request_timeout_ms=rules.duration_ms(self.request_timeout),
            keep_ms=rules.age_ms(self.keep_history),
            founder=self.founder,
            origin=None if self.origin is None else bytes.fromhex(self.origin.hash),
        )

    @model_validator(mode="after")
    def _follows_the_rules(self) -> Self:
        policy = self.encoded()
        if problem := policy_problem(policy):
            refuse(f"is refused: {problem}")
        if self.version == 1 and self.founder is not None and policy.site(self.founder) is None:
            refuse(".founder is not one of the sites: name the site that has the cluster")
        urls = [url for site in self.sites for url in slot_urls(site.address)]
        if len(set(urls)) < len(urls):
            refuse(f".sites share ports: on one host, keep their addresses {2 * SLOTS} ports apart")
        return self


def is_founding(policy: wire.Policy) -> bool:
    """True for a policy with which its sites create a new cluster."""
    return policy.version == 1 and policy.founder is None


class SiteStatus(Model):
    """One site, as this site sees it."""

    name: str
    address: str
    joined: bool
    """False if only the policy in this site's manifest names it."""
    members: Annotated[tuple[str, ...], Field(strict=False)] = ()
    ready: int = 0
    """How many of its members vote."""
    versions: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """The versions of DWCP that its members report."""
    policy_version: int | None = None
    """The version of the policy in its manifest."""
    round_trips_us: dict[str, int] = Field(default_factory=dict)
    """The shortest round trip to each other site, as its members report it."""
    problem: str | None = None


class PolicyStatus(Model):
    """The agreed policy, and the next one."""

    site: str
    """The name of this site."""
    line: str
    """This site's line for a policy."""
    version: int | None = None
    vacant: int = 0
    pending: str | None = None
    """Such as "version 2: approved by paris and ohio, one more needed"."""
    changes: Annotated[tuple[str, ...], Field(strict=False)] = ()
    """What the pending policy would change."""


def policy_line(site: OwnSite, key: bytes) -> str:
    """The line that a site gives to the others, as an item of spec.policy.sites."""
    return f'- {{name: {site.name}, address: "{site.address}", key: "{key.hex()}"}}'
