"""Sites recover from a lost quorum with at most two commands each (docs/how-to/sites.md)."""

import json
import secrets
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest

from dwcp_maintenance.admin.directory import load_genesis
from dwcp_operator.local.backups.restore import check_backup
from dwcp_operator.local.errors import RefusedChangeError
from dwcp_operator.local.layout import Layout, open_layout
from dwcp_operator.resource.cluster import ClusterSpec
from support.cli.local import left_running
from support.cli.sites import NAMES, Site, Sites, agree, local_sites, policy_of, with_documents

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Sites]:
    with local_sites(tmp_path) as created:
        yield created


def check_recovered(sites: Sequence[Site]) -> None:
    for site in sites:
        site.wait_for_policy(1)
    first = sites[0]
    first.wait(
        "all are healthy", lambda: {site.status()["summary"] for site in sites} == {"Healthy"}
    )
    assert "hello" in sites[-1].here("get", "shared/a")
    sites[-1].here("put", "shared/b", "new")


def backup_without_documents(site: Site, folder: Path) -> str:
    """What a hostile site could offer: the newest log, but no edits."""
    ignore = shutil.ignore_patterns("documents*")
    volumes = shutil.copytree(site.root / "members", folder / "hostile", ignore=ignore)
    printed = site.here("backup create", f"--volumes={volumes}", f"--to={folder}", "-o", "json")
    return f"--backup={json.loads(printed)['file']}"


def check_that_a_plain_restore_finds_the_same_origin(site: Site, backup: Path) -> None:
    """A site on Kubernetes relies on this. It has only spec.bootstrap and spec.policy."""
    copy = backup.with_name("copy")
    spec = open_layout(site.root).manifest.spec.manifest()
    spec["bootstrap"]["backup"]["file"] = str(backup)
    assert check_backup(ClusterSpec.model_validate(spec), copy) == load_genesis(site.root).origin
    spec["policy"]["origin"]["hash"] = "ab" * 32
    with pytest.raises(RefusedChangeError, match="does not match this backup"):
        check_backup(ClusterSpec.model_validate(spec), copy)


def test_two_of_five_sites_are_lost_and_one_is_replaced(sites: Sites, tmp_path: Path) -> None:
    five = [sites.add(name) for name in (*NAMES, "lima")]
    paris, ohio, tokyo, *lost = five
    agree(five, with_documents(policy_of(five)))
    paris.here("admin client add", "web", "--read", "shared/")
    web_key = (paris.root / "clients" / "web.key").read_bytes()
    genesis = load_genesis(paris.root).record.hash().hex()
    assert "no recovery is needed" in paris.refused("recover", code=4)
    tokyo.here("down")  # so that the sites' backups differ
    paris.here("put", "shared/a", "hello")
    paris.here("doc edit", "contract", "--set", "price=100")
    for site in lost:
        site.here("down")

    # The first command of each site.
    files = [site.share_backup() for site in (paris, ohio, tokyo)]
    oslo = sites.add("oslo")

    four = [paris, ohio, tokyo, oslo]
    for site in four:
        site.spec["policy"] = with_documents(policy_of(four, 2))
    hostile = backup_without_documents(paris, tmp_path)
    question = paris.refused("recover", "-f", paris.manifest(), hostile)
    assert "lacks edits of the document 'contract'" in question
    assert "with oslo; without lima; without perth" in question
    assert "--genesis" in oslo.refused("recover", "-f", oslo.manifest(), *files, "--yes")

    # The second command of each site. Each names the files in another order.
    files.append(hostile)
    for site in four:
        trust = ["--genesis", genesis] if site is oslo else []
        site.ok("recover", "-f", site.manifest(), *files, *trust, "--yes")
        files.append(files.pop(0))
        if site is paris:  # the new cluster deletes this file when it has started
            shutil.copy(Layout(paris.root).backup, tmp_path / "merged")

    check_recovered(four)
    assert "100" in oslo.here("doc get", "contract")
    assert "web.paris" in oslo.here("admin client list")
    assert (paris.root / "clients" / "web.key").read_bytes() == web_key
    assert (paris.root / "former" / genesis[:8] / "members" / "ledger-paris-0").is_dir()
    assert "no recovery is needed" in paris.refused("recover", *files, "--yes", code=4)
    check_that_a_plain_restore_finds_the_same_origin(paris, tmp_path / "merged")
    assert "Change:" not in paris.apply()
    # After the next change, the user's file is enough again to restore a site.
    agree(four, with_documents(policy_of(four, 3)))
    ohio.keep_only_key()
    ohio.apply()
    ohio.wait_for_policy(3)


def test_sites_have_only_keys_and_a_backup_and_later_mix_up_files(
    sites: Sites, tmp_path: Path
) -> None:
    three = [sites.add(name) for name in NAMES[:3]]
    paris, ohio, tokyo = three
    agree(three, policy_of(three, allowVeto=True))
    paris.here("admin client add", "web", "--read", "shared/")
    paris.here("put", "shared/a", "hello")
    (tmp_path / "key").write_text(secrets.token_hex(32))
    key = f"--key-file={tmp_path / 'key'}"

    def take_backup() -> str:
        printed = paris.here("backup create", f"--to={tmp_path}", key, "-o", "json")
        return f"--backup={json.loads(printed)['file']}"

    backup = take_backup()
    for site in three:
        site.keep_only_key()
    assert "with -f" in paris.refused("recover", code=3)
    for site in three:
        site.ok("recover", "-f", site.manifest(), backup, key, "--yes")
        site.apply()  # as at a boot: this must not found an empty cluster
    check_recovered(three)
    assert "web.paris" in ohio.here("admin client list")

    outdated = take_backup()
    paris.here("put", "shared/c", "later")
    tokyo.here("down")
    files = [site.share_backup(key) for site in three]
    paris.ok("recover", outdated, key, "--yes")
    for site in (ohio, tokyo):
        site.ok("recover", *files, key, "--yes")
    ohio.wait("it notices", lambda: "recovers from other data" in ohio.problem_of("paris"))
    assert "compared with the volumes" in paris.refused("recover", outdated, key)
    paris.ok("recover", *files, key, "--yes")
    check_recovered(three)
    assert "later" in paris.here("get", "shared/c")


def test_sites_that_wake_up_after_a_recovery_found_no_second_cluster(sites: Sites) -> None:
    paris, ohio, tokyo, perth = sites.found()
    genesis = load_genesis(paris.root).record.hash().hex()
    frozen = [psutil.Process(pid) for site in (tokyo, perth) for pid in left_running(site.root)]
    with ExitStack() as asleep:
        for process in frozen:
            process.suspend()
            asleep.callback(process.resume)
        files = [site.share_backup() for site in (paris, ohio)]
        three = [paris, ohio, sites.add("lima")]
        for site in three:
            site.spec["policy"] = policy_of(three, allowVeto=True)
            site.ok("recover", "-f", site.manifest(), *files, "--genesis", genesis, "--yes")
    advice = "have recovered without this site"
    tokyo.wait("advice", lambda: advice in tokyo.condition("Available")["message"], 60)
    ohio.here("down")
    tokyo.wait("silence", lambda: "does not answer" in tokyo.problem_of("ohio"), 60)
    assert "dwcp recover" not in tokyo.condition("Available")["message"]
    assert advice in tokyo.refused("recover")
    assert advice in tokyo.refused("recover", *files, "--yes")
