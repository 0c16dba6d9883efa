"""A change keeps the requests of others, and is done only when the status shows its own effect."""

from __future__ import annotations

import pytest

from dwcp_operator.cluster import changes
from dwcp_operator.cluster.actions import offers_of
from dwcp_operator.cluster.changes import (
    ChangeError,
    ClusterChange,
    Hibernate,
    MoveLeader,
    RemoveMembers,
    ReplaceMembers,
    Resource,
    Restart,
    RotateKey,
    Scale,
    SetMode,
    StatusDeadline,
    annotation,
    patched,
    wait_until,
)
from dwcp_operator.resource.cluster import (
    PAUSED_ANNOTATION,
    REMOVE_MEMBERS_ANNOTATION,
    RESTART_ANNOTATION,
    ROTATE_KEYS_ANNOTATION,
)
from support.kube.simulated.platform import Clock

IDLE = Resource(
    {
        "metadata": {"name": "demo", "generation": 1},
        "spec": {"trust": "Byzantine", "replicas": 7, "mode": "Internet"},
        "status": {
            "mode": "Internet",
            "leader": "a",
            "membership": {"epoch": 1, "names": list("abcdefg")},
            "conditions": [{"type": "Progressing", "status": "False", "reason": "Settled"}],
        },
    }
)
ALL = (
    Scale(4),
    SetMode("Hybrid"),
    ReplaceMembers(("a",)),
    RemoveMembers(("a",)),
    RotateKey("a"),
    Restart(),
    MoveLeader(),
    Hibernate(is_on=True),
)


def saved(now: Resource, *changes: ClusterChange) -> Resource:
    for change in changes:
        change.check(now)
        now = Resource(patched(now.raw, change.patch(now)))
    return now


def showing(now: Resource, **status: object) -> Resource:
    return Resource(patched(now.raw, {"status": status}))


@pytest.mark.parametrize("change", ALL, ids=lambda one: type(one).__name__)
def test_an_idle_operator_is_no_success_and_a_paused_one_a_refusal(change: ClusterChange) -> None:
    assert not change.is_done(IDLE, saved(IDLE, change))
    with pytest.raises(ChangeError, match="is paused"):
        change.check(Resource(patched(IDLE.raw, annotation(PAUSED_ANNOTATION, "true"))))


def test_changes_of_members_add_up() -> None:
    now = saved(
        IDLE, Scale(10), ReplaceMembers(("a",)), RemoveMembers(("b", "b")), ReplaceMembers(("c",))
    )
    assert (now.leaving, now.spec["replicas"]) == ({"a", "b", "c"}, 9)
    with pytest.raises(ChangeError, match="b is already leaving"):
        saved(now, RemoveMembers(("b",)))
    later = showing(now, membership={"names": list("cdefghijk")})
    assert [ReplaceMembers((name,)).is_done(IDLE, later) for name in "ac"] == [True, False]


def test_a_change_that_was_overruled_fails() -> None:
    now = saved(IDLE, Scale(10), SetMode("Auto"), Hibernate(is_on=False))
    now = Resource(patched(now.raw, annotation(REMOVE_MEMBERS_ANNOTATION, "b")))
    for change in (Scale(4), SetMode("Internet"), Hibernate(is_on=True), ReplaceMembers(("a",))):
        with pytest.raises(ChangeError, match="somebody has"):
            change.is_done(IDLE, now)


def test_a_rotation_never_cancels_an_earlier_one() -> None:
    asked = saved(IDLE, RotateKey("a"))
    keys = {"asked": asked.annotations[ROTATE_KEYS_ANNOTATION]}
    for now in (asked, showing(asked, membership={"keys": keys | {"pending": ["a"]}})):
        assert not RotateKey("a").is_done(IDLE, now)
        with pytest.raises(ChangeError, match="not complete"):
            saved(now, RotateKey("b"))
    done = showing(asked, membership={"keys": keys})
    assert RotateKey("a").is_done(IDLE, done)
    saved(done, RotateKey("b"))


def test_a_later_restart_completes_an_earlier_one() -> None:
    now = saved(IDLE, first := Restart(), Restart())
    upgrade = {"revision": "new", "stable": {"restart": now.annotations[RESTART_ANNOTATION]}}
    assert first.is_done(IDLE, showing(now, upgrade=upgrade))


def test_the_console_offers_a_site_only_what_it_may_do_alone() -> None:
    sites = [{"name": "paris", "members": ["b"]}, {"name": "ohio", "members": ["a"]}]
    now = showing(IDLE, policy={"version": 1, "site": "paris"}, sites=sites)
    offers = offers_of(Resource(patched(now.raw, {"spec": {"policy": {}}})))
    assert [(one.kind, one.choices) for one in offers if not one.refusal] == [("replace", ("b",))]
    assert not any(one.refusal for one in offers_of(IDLE))


def test_only_a_new_state_postpones_the_deadline() -> None:
    deadline = StatusDeadline(None, 0, stall_s=10)
    deadline.follow({"lastProgress": "first", "progress": "2 GiB"}, 5)
    deadline.follow({"lastProgress": "first", "progress": "1 GiB"}, 9)
    assert deadline.left_s(15) == 0
    for now_s, updated in ((20, 1), (25, 2), (30, 1), (33, 2)):
        deadline.follow({"upgrade": {"updated": updated}}, now_s)
    assert deadline.left_s(35) == 0


def test_a_wait_shows_progress_and_ends_when_it_stops(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    monkeypatch.setattr(changes, "time", clock)
    monkeypatch.setattr(changes, "POLL_S", 0)
    amounts = iter(range(50))
    step = {"type": "Progressing", "status": "True", "reason": "Copying", "message": "waiting"}

    def read() -> Resource:
        clock.now_s += 30
        progress = f"{next(amounts, 50)} MiB"
        status = {"observedGeneration": 1, "conditions": [step], "progress": progress}
        return Resource(IDLE.raw | {"status": status})

    lines: list[str] = []
    shown: list[str] = []
    with pytest.raises(ChangeError, match="after 120 s without progress"):
        wait_until(lambda _: False, read, None, lines.append, "", show_progress=shown.append)
    assert shown[-1] == "50 MiB"
    assert lines == ["waiting (0 s so far)"]
