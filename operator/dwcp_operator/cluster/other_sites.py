"""Reads the notices of other sites, checks their ports, and fetches the cluster to join."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import aiohttp
import msgspec

from dwcp.identity import Ed25519Verifier
from dwcp.net import dial
from dwcp.net.deltas import RecentAnswers
from dwcp.net.member_client import MemberError, ask_all, contained
from dwcp.net.resolve import dns_problem
from dwcp.wire.epoch_chain import RecordChain
from dwcp.wire.records import Member, SignedGenesis, is_complete
from dwcp.wire.sites import Site, SiteList
from dwcp_operator.cluster.polls import Polls
from dwcp_operator.cluster.probe import Probe, remote_probe
from dwcp_operator.plan.notices import Heard
from dwcp_operator.plan.site import Standing
from dwcp_operator.resource.sites import slot_urls
from dwcp_runtime.addresses import split_address
from dwcp_runtime.wire.notices import read_notice
from dwcp_runtime.wire.site_rules import names_problem

ASK_EVERY_S: Final = 0.4
NEW_POLICY_PATIENCE_S: Final = 1.0
FETCH_S_MAX: Final = 60.0


class OtherSites:
    """The other sites of one cluster. Call `close` at the end."""

    def __init__(self, http: aiohttp.ClientSession) -> None:
        self._http = http
        self._recent = RecentAnswers()
        self._polls: Polls[tuple[Site, bool], Heard] = Polls(ASK_EVERY_S)
        self._heard: dict[bytes, Heard] = {}
        self._had_pending = False

    async def close(self) -> None:
        """Stop asking."""
        await self._polls.close()

    async def hear(self, standing: Standing) -> dict[bytes, Heard]:
        """What is known of each other site, by its key."""
        others = (site for site in standing.everybody if site.key != standing.key)
        signers = standing.signers
        questions = {(site, site in signers): partial(self._ask, standing, site) for site in others}
        resting = [key for key in questions if self._is_settled(standing, site=key[0])]
        has_pending = standing.pending is not None
        if has_pending and not self._had_pending:
            # Otherwise `dwcp up` could say that it waits for a site that has just applied it, too.
            self._polls.wait_longer(NEW_POLICY_PATIENCE_S)
        self._had_pending = has_pending
        answers = await self._polls.ask(questions, resting)
        self._heard = {site.key: heard for (site, _), (heard, _) in answers.items()}
        return self._heard

    def _is_settled(self, standing: Standing, site: Site) -> bool:
        """True if both sites follow the agreed policy. Then no step waits for the site's notice."""
        notice = self._heard.get(site.key, Heard()).notice
        if notice is None or standing.record is None or standing.pending is not None:
            return False
        is_current = notice.configuration == standing.record.configuration
        return is_current and notice.policy == standing.agreed

    def _probe(self, url: str) -> Probe:
        """No record pins this replica's certificate, so only signed answers count."""
        return Probe(self._http, url, url, recent=self._recent)

    async def _ask(self, standing: Standing, site: Site) -> Heard:
        last = self._heard.get(site.key, Heard())
        is_signer = site in standing.signers
        if not is_signer and standing.sites and (listed := standing.sites.list_of(site.name)):
            members = (entry.member for entry in listed.members)
            known = [remote_probe(self._http, member, self._recent) for member in members]
            # The first answer cancels the other questions, which would close their connections.
            known = [probe for probe in known if probe.url == last.url] or known
        else:
            known = [self._probe(last.url)] if last.url else []
        heard = await _first_notice(site, known)
        if heard.notice is None:
            heard = await _first_notice(site, map(self._probe, slot_urls(site.address)))
        # All members that we know may have been replaced while this site was down.
        record = standing.record
        notice = heard.notice
        if record and notice and notice.configuration not in (None, record.configuration):
            with suppress(MemberError):
                heard = replace(heard, records=await self._probe(heard.url).records(record.epoch))
        offered = heard.notice and heard.notice.listed
        if not (is_signer and offered) or names_problem(standing.cluster, offered):
            return heard
        checked = last.notice.listed if last.notice and not last.problem else None
        if checked and checked.members == offered.members:
            return heard
        return replace(heard, problem=await self._ports_problem(offered))

    async def _ports_problem(self, listed: SiteList) -> str | None:
        async def check(member: Member) -> str | None:
            what = "client port"
            address = member.client
            probe = remote_probe(self._http, member)
            try:
                await probe.notice()
                what = "peer port"
                address = member.peer
                with contained(what):
                    async with asyncio.timeout(probe.timeout_s):
                        await _connect(member.peer)
            except MemberError:
                cause = dns_problem(dial.host_of(address)) or "open it in the firewall"
                return f"cannot be reached on its {what} at {address}: {cause}"
            return None

        problems = await asyncio.gather(*(check(one.member) for one in listed.members))
        return next(filter(None, problems), None)

    async def fetch(
        self, genesis: bytes, configuration: bytes, urls: Iterable[str]
    ) -> tuple[SignedGenesis, RecordChain]:
        """This genesis, and the records up to this configuration. Raises MemberError."""

        async def ask(probe: Probe) -> tuple[SignedGenesis, RecordChain]:
            signed = await probe.genesis()
            if signed is None or signed.record.hash() != genesis or not is_complete(signed):
                raise MemberError("another genesis")
            chain = RecordChain(signed.record, Ed25519Verifier())
            # Former members can certify another history. It would lack this configuration.
            while all(record.configuration != configuration for record in chain.records):
                epoch = chain.current.epoch
                if chain.extend(await probe.records(epoch)) or chain.current.epoch == epoch:
                    raise MemberError("other records")
            return signed, chain

        with suppress(TimeoutError):
            async with asyncio.timeout(FETCH_S_MAX):
                answers, _ = await ask_all(map(self._probe, urls), ask, is_enough=bool)
            if answers:
                return next(iter(answers.values()))
        raise MemberError("no member has sent the records that the other sites have named")


async def _connect(address: str) -> None:
    """Check that a port is open. Raises OSError."""
    transport, _ = await dial.connect(asyncio.Protocol, *split_address(address))
    transport.close()


async def _first_notice(site: Site, probes: Iterable[Probe]) -> Heard:
    async def ask(probe: Probe) -> Heard:
        if not (signed := await probe.notice()):
            return Heard(problem="has a member, but its operator or `dwcp up` does not run")
        try:
            notice = read_notice(signed, site.key, Ed25519Verifier())
        except msgspec.DecodeError:
            return Heard(problem="has left a notice that this version of DWCP cannot read")
        if notice is None:
            return Heard(problem="has another key than in the policy: ask for its line again")
        return Heard(notice, probe.url)

    answers, _ = await ask_all(probes, ask, lambda got: any(one.notice for one in got.values()))
    problems = (one.problem for one in answers.values() if one.problem)
    silence = f"does not answer at {site.address}"
    if cause := dns_problem(dial.host_of(site.address)):
        silence = f"cannot be reached: {cause}"
    unheard = Heard(problem=max(problems, default=silence))
    return next((one for one in answers.values() if one.notice), unheard)
