"""Where backups are stored: the fields that a DWCPBackup and a restore have in common."""

from __future__ import annotations

from typing import Annotated, Final

from pydantic import Field

from dwcp_operator.resource.fields import ClaimName, Model, SecretName

ONE_STORE: Final = "must have either claim, for a volume, or s3"
FILE_OR_TIME: Final = "must have file, time or both"
INSTANT_PATTERN: Final = (
    "^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}([.][0-9]{1,3})?"
    "(Z|[+-][0-9]{2}:[0-9]{2})$"
)


class S3(Model):
    """A location in an S3-compatible store."""

    url: Annotated[str, Field(max_length=512, pattern="^s3://[a-z0-9.-]+(/[A-Za-z0-9_./-]*)?$")]
    """Bucket and prefix, such as s3://backups/demo. The bucket must exist."""
    endpoint: Annotated[str, Field(max_length=512, pattern="^https?://[!-#%-~]+$")] | None = None
    """URL of the store. Absent: Amazon S3. With http://, backups cross the network in plain text
    unless keySecretName is set."""
    region: Annotated[str, Field(max_length=63, pattern="^[A-Za-z0-9_-]+$")] = "us-east-1"
    """Region of the bucket."""
    secret_name: SecretName
    """Secret with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. It may also have AWS_SESSION_TOKEN,
    and ca.crt if a private authority issued the store's certificate."""


class BackupStore(Model):
    """A volume or an S3-compatible store, and the encryption key."""

    claim: ClaimName | None = None
    """PersistentVolumeClaim with the backups."""
    s3: S3 | None = None
    """S3-compatible store with the backups, instead of a claim."""
    key_secret_name: SecretName | None = None
    """Secret whose backup.key is the encryption key, from `dwcp backup keygen`. Absent: the
    backups are not encrypted."""
