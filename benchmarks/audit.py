"""Compares `dwcp audit` with `dwcp backup verify`. Fails above twice the time, or 20 MiB more.

PYTHONPATH=tests python benchmarks/audit.py

No cluster runs: this program executes the writes and signs the backups. In one backup, all writes
are log entries. In the other, they are in the checkpoint's audit trail. The times are processor
times. Memory includes the pages of the restored state's file, which both commands map.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile

from dwcp_cli import DWCP

WRITES_PER_ENTRY = 50
RATIO_MAX = 2
MORE_MIB_MAX = 20


def prepare(folder: Path, writes: int) -> None:
    from dwcp.wire.operations import PutRequest
    from support.backups.ledger import Ledger, save

    ledger = Ledger()
    for start in range(0, writes, WRITES_PER_ENTRY):
        numbers = range(start, min(writes, start + WRITES_PER_ENTRY))
        ledger.write(*(PutRequest(b"ledger/%08d" % number, bytes(100)) for number in numbers))
    ledger.directory(folder)
    save(folder / "log", ledger.log())
    save(folder / "checkpoint", ledger.checkpoint())


def measure(*words: str) -> tuple[float, float, int]:
    """The fastest of three runs."""
    return min(run(*words) for _ in range(3))


def run(*words: str) -> tuple[float, float, int]:
    """A command's seconds, its highest memory in MiB, and the lines that it has printed."""
    with TemporaryFile() as out:
        process = subprocess.Popen([*DWCP, *words], stdout=out, stderr=subprocess.DEVNULL)
        _, status, usage = os.wait4(process.pid, 0)
        assert status == 0, words
        out.seek(0)
        return usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024, sum(1 for _ in out)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--writes", type=int, default=100_000)
    writes, missed = parser.parse_args().writes, False
    with TemporaryDirectory() as folder:
        # A command's highest memory would otherwise start at that of this process.
        with multiprocessing.Pool(1) as pool:
            pool.apply(prepare, (Path(folder), writes))
        print("| writes in the | output | verify | audit | ratio |\n|---|---|---|---|---|")
        for kind in ("log", "checkpoint"):
            source = (f"{folder}/{kind}.dwcpbackup", "--data", folder)
            base_s, base_mib, _ = measure("backup", "verify", *source)
            for output in ("table", "json"):
                audit_s, audit_mib, lines = measure("audit", *source, "-o", output)
                assert lines == writes + 1, lines
                print(
                    f"| {kind} | {output} | {base_s:.1f} s, {base_mib:.0f} MiB "
                    f"| {audit_s:.1f} s, {audit_mib:.0f} MiB | {audit_s / base_s:.2f} |"
                )
                missed |= audit_s > RATIO_MAX * base_s or audit_mib > base_mib + MORE_MIB_MAX
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
