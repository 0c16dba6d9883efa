"""The numbers that members share change only with the cluster version."""

from support import pinned_numbers


def test_the_constants_are_those_of_the_cluster_version() -> None:
    assert not pinned_numbers.differences(), (
        "members of two releases would disagree: see docs/design/versions.md. "
        f"If you have only renamed something, rename it in {pinned_numbers.FOLDER} too"
    )
