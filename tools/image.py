"""Build the container image for amd64 and arm64, without a registry and without emulation.

Debian's packages and the locked wheels are only unpacked, so no foreign program has to run. The
last stage of the Dockerfile then sets the user, the environment and the labels.
"""

from __future__ import annotations

import platform
import shutil
import sys
import tempfile
from email import message_from_string
from pathlib import Path
from typing import Final

from tools.commands import ROOT, run

MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
SUITE: Final = "trixie"
PYTHON: Final = "3.13"
GLIBC_MINOR: Final = 41
PACKAGES: Final = "base-files,ca-certificates,coreutils,dash,libstdc++6,python3,tar"
"""`kubectl cp` needs tar, and wheels may expect the C++ library."""
UNUSED: Final = ("etc/apt", "usr/share/info", "usr/share/locale", "usr/share/man", "var/cache")
NOT_COMPILED: Final = "/tests?/|/kubernetes/.*/(api|models)/"  # large, and hardly used
_LIST_PACKAGES: Final = (  # vulnerability scanners read this file
    'for deb in "$1"/var/cache/apt/archives/*.deb; do dpkg-deb --field "$deb"; '
    'printf "Status: install ok installed\\n\\n"; done > "$1/var/lib/dpkg/status"'
)


def build_image(wheel: Path, version: str, archive: Path) -> list[tuple[str, str]]:
    """Write one OCI archive with both architectures. Return its Debian packages and versions."""
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary)
        packages: set[tuple[str, str]] = set()
        for name in MACHINES:
            packages.update(_unpack_debian(name, work / name / "base"))
        (native,) = (name for name, machine in MACHINES.items() if machine == platform.machine())
        _, _, after_from = (ROOT / "Dockerfile").read_text().rpartition("\nFROM ")
        _base_image, _, last_stage = after_from.partition("\n")
        (work / "Dockerfile").write_text(f"FROM scratch\nCOPY base /\n{last_stage}")
        buildah = (
            "buildah",
            f"--root={work}/store",
            f"--runroot={work}/run",
            "--storage-driver=vfs",
        )
        for name, machine in MACHINES.items():
            base = work / name / "base"
            build = work / name / "build"
            _unpack_wheels(machine, wheel, build / "opt/dwcp")
            (build / "empty").mkdir()
            _compile(work / native / "base", base, f"usr/lib/python{PYTHON}")
            _compile(work / native / "base", build, "opt/dwcp/lib")
            run("chmod", "-R", "a+rX", build, base / "usr", base / "etc")  # for any umask
            run(
                *(*buildah, "build", f"--platform=linux/{name}", "--manifest=localhost/dwcp"),
                *(f"--file={work}/Dockerfile", f"--build-context=build={build}"),
                *(f"--label=org.opencontainers.image.version={version}", work / name),
            )
        target = f"oci-archive:{archive}:dwcp:{version}"
        run(*buildah, "manifest", "push", "--all", "localhost/dwcp", target)
    return sorted(packages)


def _unpack_debian(architecture: str, root: Path) -> list[tuple[str, str]]:
    root.parent.mkdir()
    run(
        *("mmdebstrap", "--mode=chrootless", "--variant=extract", "--skip=check/chrootless"),
        *(f"--architectures={architecture}", f"--include={PACKAGES}"),
        *(f"--extract-hook={_LIST_PACKAGES}", SUITE, root),
    )
    for name in UNUSED:
        shutil.rmtree(root / name)
    for name in ("hostname", "resolv.conf"):  # copied from this machine
        (root / "etc" / name).unlink(missing_ok=True)
    # The installation script of ca-certificates, which does not run, would write this bundle.
    certificates = sorted(root.glob("usr/share/ca-certificates/mozilla/*.crt"))
    bundle = b"\n".join(path.read_bytes() for path in certificates)
    (root / "etc/ssl/certs/ca-certificates.crt").write_bytes(bundle)
    listed = (root / "var/lib/dpkg/status").read_text().strip().split("\n\n")
    return [(fields["Package"], fields["Version"]) for fields in map(message_from_string, listed)]


def _unpack_wheels(machine: str, wheel: Path, venv: Path) -> None:
    library = venv / f"lib/python{PYTHON}/site-packages"
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)), "manylinux2014"]
    install = (
        *(sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile"),
        *("--only-binary=:all:", f"--python-version={PYTHON}", f"--target={library}"),
        *(f"--platform={tag}_{machine}" for tag in tags),
    )
    run(*install, wheel)
    next(library.glob("dwcp-*/direct_url.json")).unlink()  # names a folder on this machine
    (library / "bin").rename(venv / "bin")
    for script in (venv / "bin").iterdir():
        # If the path of our Python has a space, pip starts it with three lines of shell.
        text = script.read_text()
        code = text.split("\n", 3 if text.startswith("#!/bin/sh") else 1)[-1]
        script.write_text(f"#!/opt/dwcp/bin/python\n{code}")
    run(*install, "--require-hashes", "--requirement=tools/requirements.txt")
    shutil.rmtree(library / "bin")
    for name in ("python", "python3"):
        (venv / "bin" / name).symlink_to("/usr/bin/python3")
    (venv / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")


def _compile(native: Path, root: Path, folder: str) -> None:
    """Write bytecode with the Python in `native`. Bytecode is the same on all architectures."""
    libraries = native / f"usr/lib/{platform.machine()}-linux-gnu"
    (loader,) = libraries.glob("ld-linux-*")
    run(
        *(loader, "--library-path", libraries, native / "usr/bin/python3", "-IBS"),
        *("-m", "compileall", "-q", "--invalidation-mode=unchecked-hash"),
        *("-s", root, "-p", "/", "-x", NOT_COMPILED, root / folder),
    )
