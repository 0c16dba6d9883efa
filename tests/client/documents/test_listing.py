"""The list of documents is complete and true despite a liar, and respects the client's rights."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from dwcp import errors
from dwcp.documents._sync.list_names import merge
from dwcp.wire.documents.listing import ListQuery, NamesPage
from dwcp.wire.operations import Access, Grant
from support.client.documents import cluster, typed
from support.replica.wait import until

NAMES = [f"doc{number:02}" for number in range(25)]
Liar = Callable[[ListQuery], tuple[str, ...]]
LIARS: dict[str, Liar] = {
    "hides all": lambda _: (),
    "hides some": lambda query: query.select(NAMES[::2]),
    "skips ahead": lambda query: query.select(NAMES[20:]),
    "invents": lambda query: query.select([*NAMES, "doc03x", "zebra"]),
    "stalls": lambda query: query.select(f"{query.after}!{number}" for number in range(9)),
}


def listed(members: list[list[str]], liar: Liar) -> Iterator[str]:
    after = ""
    for _ in NAMES:
        query = ListQuery("", after, 4, bytes(32))
        page = merge([liar(query), *map(query.select, members)], 4, f=1, quorum=3)
        assert page is not None
        assert len(page.names) <= 4
        yield from page.names
        if not page.more:
            return
        after = page.after
    pytest.fail("the listing does not end")


@pytest.mark.parametrize("liar", LIARS)
def test_a_liar_cannot_change_the_list(liar: str) -> None:
    assert list(listed([NAMES, NAMES], LIARS[liar])) == NAMES
    ahead, behind = [*NAMES, "doc01-new"], NAMES[1:10] + NAMES[12:]
    assert list(listed([NAMES, ahead, behind], LIARS[liar])) == NAMES


def test_without_a_quorum_only_equal_pages_count() -> None:
    assert merge([(), ("a",)], 4, f=1, quorum=3) is None
    page = merge([("a",), ("a",)], 4, f=1, quorum=3)
    assert page is not None
    assert (page.names, page.more) == (("a",), False)


@pytest.mark.processes
@pytest.mark.slow
async def test_members_list_what_the_client_may_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = ("a/1", "a/2", "a/é", "b")
    async with cluster(tmp_path) as here, here.client(0) as ann, here.client(1) as bob:
        members = here.documents()
        for name in names:
            typed(ann.doc(name), "text")
        await ann.doc("only opened").synced()
        await ann.set_access(
            bob.public_key, Access(grants=(Grant(b"documents/a/", b"documents/a0", read=True),))
        )
        for one in members.values():
            await until(lambda m=one: all(n in m.member.store for n in names), what="documents")
            await until(lambda m=one: not m.allows(bob.public_key, "b", write=False), what="rights")

        with pytest.raises(errors.Refused, match="may not read the document 'b'"):
            await bob.doc("b").synced()

        async def repeat(client: bytes, query: ListQuery) -> bytes:
            page = NamesPage(("invented", "invented"), 0, b"")
            sig = members[0].member.signer.sign(
                page.signing_bytes(here.genesis.hash(), client, query)
            )
            return msgspec.msgpack.encode(NamesPage(page.names, 0, sig))

        monkeypatch.setattr(members[0], "names", repeat)
        assert (await ann.list_documents()).names == names
        assert (await ann.list_documents("b")).names == ("b",)
        first = await bob.list_documents(limit=2)
        second = await bob.list_documents(limit=2, after=first.after)
        assert (first.names, first.more) == (names[:2], True)
        assert (second.names, second.more) == (names[2:3], False)
        with pytest.raises(errors.Refused, match="1 to 1000"):
            await ann.list_documents(limit=0)

        everything = Access(grants=(Grant(b"documents/", b"documents0", read=True),))
        await ann.set_access(bob.public_key, everything)
        for one in members.values():
            await until(lambda m=one: m.allows(bob.public_key, "b", write=False), what="rights")
        await bob.doc("b").synced()
        assert bob.doc("b").heads

        monkeypatch.setattr(members[1], "names", repeat)  # signed with another member's key
        async with here.client(0, None, 0, 1) as narrow:
            with pytest.raises(errors.TimedOut):
                await narrow.list_documents(timeout_ms=500)
