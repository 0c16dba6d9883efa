"""The types that are sent or stored keep their shape within a cluster version."""

from support import shapes


def test_messages_and_records_have_their_recorded_shapes() -> None:
    differences = "\n".join(shapes.differences())
    assert not differences, f"see docs/design/versions.md\n{differences}"
