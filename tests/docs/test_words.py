"""Users read one word for one thing: leader, follower, term and member.

The engine, a member's own signed status, and the design pages keep the words of the PBFT paper.
"""

from __future__ import annotations

import re

import pytest

from support.messages import ROOT, messages

pytestmark = pytest.mark.lint

PAPER_WORDS = re.compile(
    r"(?<![A-Za-z$/.`-])primar(y|ies)\b|\bview[ -]change|\bview \d|(?<![a-z])views? *[{]"
    r"|\b(current|new|later|next|same|its|this|that|each|another|the|a) views?\b(?! of)"
    r"|(?<![a-z])view(Reason|Change)|dwcp_\w*view",
    re.IGNORECASE,
)
MESSAGE_TYPES = ("VIEW-CHANGE", "NEW-VIEW")
PAGES_WITH_BOTH = ("docs/design/", "docs/glossary.md")


def paper_words(text: str) -> list[str]:
    for name in MESSAGE_TYPES:
        text = text.replace(name, "")
    return [text[max(0, m.start() - 30) : m.end() + 30] for m in PAPER_WORDS.finditer(text)]


@pytest.mark.parametrize(
    "text", ["the primary is last", "view {view}, led by", "in view 3", "DWCPViewChanges or a view"]
)
def test_the_check_notices_the_words_of_the_paper(text: str) -> None:
    assert paper_words(text)


def test_messages_say_leader_and_term() -> None:
    assert not [
        (message.file, words)
        for message in messages(("primar", "view"))
        if " " in message.text
        and not message.file.startswith("replica/consensus/")
        and (words := paper_words(message.text.replace("PRIMARY KEY", "")))
    ]


def test_messages_of_commands_and_clients_say_member() -> None:
    """A replica is a process, which may not vote yet. Only its own messages need that word."""
    assert not [
        message
        for message in messages(("replica",))
        if message.file.startswith(("cli/", "client/"))
        and re.search(r"(^| )replicas? ", message.text, re.IGNORECASE)
    ]


def test_pages_and_resources_say_leader_and_term() -> None:
    """The reference pages contain the help texts, the metrics and the fields of the status."""
    paths = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("crds/*.yaml")]
    assert not [
        (name, words)
        for path in paths
        if not (name := str(path.relative_to(ROOT))).startswith(PAGES_WITH_BOTH)
        for line in path.read_text().splitlines()
        if "view" in line.lower() or "primar" in line.lower()
        if (words := paper_words(line))
    ]
