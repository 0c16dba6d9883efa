"""Verifies the backup from which a local cluster is restored, before anything is created."""

from __future__ import annotations

from pathlib import Path

import msgspec

from dwcp.wire.records import Origin
from dwcp_operator.backups.encryption import decrypt
from dwcp_operator.backups.errors import BackupError
from dwcp_operator.backups.replay import Replay
from dwcp_operator.local.errors import RefusedChangeError
from dwcp_operator.resource.cluster import BackupSource
from dwcp_replica.node.restore_backup import pieces_of


def origin_of(source: BackupSource, revision: int | None = None) -> tuple[Path, Origin]:
    """The backup's absolute path and its verified origin. Raises RefusedChangeError.

    `revision` is the first revision, if sites have agreed on one.
    """
    if source.file is None or any((source.claim, source.s3, source.key_secret_name, source.time)):
        raise RefusedChangeError(
            "claim, s3, keySecretName and time of spec.bootstrap.backup are for Kubernetes: write "
            "the backup to a file with `dwcp backup export`, and name only that file"
        )
    path = Path(source.file).absolute()
    # A valid backup of another cluster verifies too. Only this hash says that it is the data that
    # the user asked for.
    replay = Replay(bytes.fromhex(source.genesis_hash), starts_cluster=True, revision=revision)
    try:
        replay.take_stored(str(path), decrypt(pieces_of(path), None))
        origin = replay.finish().origin
    except OSError as error:
        raise RefusedChangeError(f"{path} cannot be read: {error.strerror}") from None
    except BackupError as error:
        raise RefusedChangeError(
            f"{error}. Check spec.bootstrap.backup. If the backup is encrypted or incremental, use "
            "`dwcp backup export` first"
        ) from None
    return path, msgspec.structs.replace(origin, loss=source.accepted_loss)
