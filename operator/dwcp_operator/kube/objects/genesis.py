"""The ConfigMap that keeps a cluster's genesis record."""

from __future__ import annotations

import base64

from dwcp_operator.kube.objects.names import Object, Subject

RECORD = "record.msgpack"
RECORDS = "epochs.msgpack"


def genesis_map(subject: Subject, signed: bytes, records: bytes | None = None) -> Object:
    """The immutable ConfigMap with the genesis record and the admin's signature.

    For an adopted cluster, it also contains the records of later epochs.

    It is created, never updated: the API server lets exactly one creation succeed.
    """
    files = {RECORD: signed} if records is None else {RECORD: signed, RECORDS: records}
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": subject.metadata(subject.genesis_map),
        "immutable": True,
        "binaryData": {name: base64.b64encode(data).decode() for name, data in files.items()},
    }
