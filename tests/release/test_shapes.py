"""The types that are sent or stored keep their shape within a cluster version."""

from support import shapes


def test_messages_and_records_have_their_recorded_shapes() -> None:
    assert shapes.FILE.exists(), "this cluster version is not recorded yet: run make record"
    differences = "\n".join(shapes.differences())
    assert shapes.has_recorded_fingerprint(), (
        f"older code would see this change: see docs/design/versions.md\n{differences}"
    )
    assert not differences, f"only names have changed: run make record PARTS=shapes\n{differences}"
