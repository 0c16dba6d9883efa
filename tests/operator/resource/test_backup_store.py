"""Where backups are stored: the models and the API server's rules agree."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import pytest
from pydantic import ValidationError

from dwcp_operator.resource.backups import BackupSpec
from dwcp_operator.resource.cluster import BackupSource
from support.kube.subjects import subject
from tools import crds

S3 = {"bucket": {"url": "s3://backups/demo", "secretName": "s3"}}
CLAIM = {"claim": "backups"}


def allows(schema: dict[str, Any], word: str, spec: dict[str, Any]) -> bool:
    """Evaluate the spec's rules that contain this word."""
    import celpy  # `make test` imports this module, but does not install CEL

    rules = [rule["rule"] for rule in schema["properties"]["spec"]["x-kubernetes-validations"]]
    cel = celpy.Environment()
    values = dict.fromkeys(("self", "oldSelf"), celpy.json_to_cel(spec))
    return all(cel.program(cel.compile(rule)).evaluate(values) for rule in rules if word in rule)


@pytest.mark.slow
def test_exactly_one_store_is_named() -> None:
    backups = crds.backup_schema()
    clusters = crds.schema()
    for store in (S3, CLAIM, {}, S3 | CLAIM):
        spec = {"cluster": "demo", **store}
        is_valid = len(store) == 1
        assert allows(backups, "claim", spec) == is_valid
        for selection in ({"file": "a"}, {"time": "2026-01-01T00:00:00Z"}, {}):
            source = {"bootstrap": {"backup": store | selection}}
            assert allows(clusters, "bootstrap.backup", source) == (is_valid and bool(selection))
        if is_valid:
            BackupSpec.model_validate(spec)
        else:
            with pytest.raises(ValidationError, match="either claim"):
                BackupSpec.model_validate(spec)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bucket", "problem"),
    [
        ({"url": "s3://a", "region": "us-gov-west-1"}, None),
        ({"url": "s3://a", "region": "auto", "endpoint": "https://a", "secretName": "a"}, None),
        ({"url": "gs://a_b/c"}, None),
        ({"url": "az://a", "storageAccount": "shop"}, None),
        ({"url": "gs://a", "endpoint": "https://thief.example"}, "set secretName"),
        ({"url": "s3://a", "region": "s3-eu-west-1"}, "an AWS region"),
        ({"url": "gs://a", "region": "eu-west-1"}, "can have region only"),
        ({"url": "az://a"}, "must have storageAccount"),
        ({"url": "s3://a", "storageAccount": "shop"}, "must have storageAccount"),
    ],
)
def test_a_buckets_fields_must_fit_together(bucket: dict[str, str], problem: str | None) -> None:
    spec = {"cluster": "demo", "bucket": bucket}
    restore = {"bootstrap": {"backup": {"bucket": bucket}}}
    assert allows(crds.backup_schema(), "bucket", spec) == (problem is None)
    assert allows(crds.schema(), "bucket", restore) == (problem is None)
    with pytest.raises(ValidationError, match=problem) if problem else nullcontext():
        BackupSpec.model_validate(spec)


@pytest.mark.parametrize("file", ["/My Projects/café #1/100%?[a]", "../a", "$(SECRET)"])
def test_only_a_local_backup_can_have_any_path(file: str) -> None:
    source = {"file": file, "genesisHash": "0" * 64}
    assert BackupSource.model_validate(source).file == file
    for store in (S3, CLAIM):
        with pytest.raises(ValidationError, match="is not a path"):
            BackupSource.model_validate(source | store)


def test_no_path_may_contain_a_null_character() -> None:
    with pytest.raises(ValidationError, match="is not a path"):
        BackupSource.model_validate({"file": "a\0b", "genesisHash": "0" * 64})


def test_log_retention_restarts_members_with_the_option() -> None:
    without = subject().cluster.template
    retaining = subject(logRetention="1Mi").cluster.template
    assert without.arguments() == []
    assert retaining.arguments() == ["--log-retention-bytes", "1048576"]
    assert retaining.revision != without.revision


@pytest.mark.slow
@pytest.mark.parametrize(
    "field", [{"keep": 3}, {"keepDays": 365}, {"incremental": 1}, {"fromVolume": {"member": "a"}}]
)
def test_an_archive_refuses_the_fields_that_it_would_ignore(field: dict[str, Any]) -> None:
    schema = crds.backup_schema()
    backup = BackupSpec.model_validate({"cluster": "demo", **CLAIM}).manifest()
    archive = backup | {"auditClient": "archiver"}
    assert allows(schema, "auditClient", archive)
    assert allows(schema, "auditClient", backup | field)
    assert not allows(schema, "auditClient", archive | field)
    with pytest.raises(ValidationError, match="takes no backups"):
        BackupSpec.model_validate(archive | field)
