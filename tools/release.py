"""Build the files of a release (`make release`). Nothing is uploaded."""

from __future__ import annotations

import hashlib
import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import quote

import yaml

ROOT: Final = Path(__file__).resolve().parent.parent
CHARTS: Final = sorted(path.parent for path in ROOT.glob("charts/*/Chart.yaml"))


def project_version() -> str:
    """Return the version in pyproject.toml. Exit if a chart has another one."""
    version: str = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    for folder in CHARTS:
        chart = yaml.safe_load((folder / "Chart.yaml").read_text())
        if {chart["version"], chart["appVersion"]} != {version}:
            sys.exit(f"set version and appVersion in charts/{folder.name}/Chart.yaml to {version}")
    return version


def release_notes(changelog: str, version: str) -> str:
    """Return the newest section of the changelog that is not empty, without relative links."""
    sections = (s.partition("\n") for s in re.split(r"^## ", changelog, flags=re.MULTILINE)[1:])
    title, text = next((title, text.strip()) for title, _, text in sections if text.strip())
    if title == "Unreleased":
        title = f"{version} with unreleased changes"
    elif title.split()[0] != version:
        sys.exit(f"the changelog starts with {title}: add a section for {version}")
    text = re.sub(r"\[([^\]]+)\]\((?!https?://)[^)]+\)", r"\1", text)
    return f"# DWCP {title}\n\n{text}\n"


def bill_of_materials(version: str) -> dict[str, object]:
    """List the locked Python packages and those in the console's bundle, in CycloneDX format."""
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "dwcp", "version": version}},
        "components": [
            {"type": "library", "name": n, "version": v, "purl": f"pkg:{kind}/{quote(n)}@{v}"}
            for kind, n, v in _dependencies()
        ],
    }


def _dependencies() -> Iterator[tuple[str, str, str]]:
    locked = (ROOT / "requirements.txt").read_text()
    for name, version in re.findall(r"^([\w.-]+)(?:\[.*\])?==(\S+)", locked, re.MULTILINE):
        yield "pypi", name, version
    packages = json.loads((ROOT / "console" / "package-lock.json").read_text())["packages"]
    for path, package in packages.items():
        if path and not package.get("dev"):
            yield "npm", path.rpartition("node_modules/")[2], package["version"]


def build_wheel(folder: Path) -> Path:
    """Build the wheel into `folder`, and return its path."""
    _run(sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", folder)
    (wheel,) = folder.glob("*.whl")
    return wheel


def write_checksums(folder: Path) -> None:
    """Write SHA256SUMS for all files in `folder`, in the format of sha256sum."""
    files = sorted(folder.iterdir())
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files]
    (folder / "SHA256SUMS").write_text("".join(lines))


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)  # noqa: S603
    if done.returncode != 0:
        sys.exit(f"{' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")


def main() -> None:
    """Replace dist/VERSION with a new build. A build that fails leaves it unchanged."""
    if shutil.which("helm") is None:
        sys.exit("helm is needed to package the charts: see https://helm.sh/docs/intro/install/")
    version = project_version()
    notes = release_notes((ROOT / "CHANGELOG.md").read_text(), version)
    target = ROOT / "dist" / version
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary) / version
        build_wheel(folder)
        _run("helm", "lint", "--strict", *CHARTS)
        _run("helm", "package", "--destination", folder, *CHARTS)
        shutil.copy(ROOT / "requirements.txt", folder)
        materials = json.dumps(bill_of_materials(version), indent=2)
        (folder / f"dwcp-{version}.cdx.json").write_text(materials + "\n")
        (folder / "RELEASE_NOTES.md").write_text(notes)
        write_checksums(folder)
        if target.exists():
            shutil.rmtree(target)
        shutil.copytree(folder, target)
    print(notes.splitlines()[0].removeprefix("# "))
    for file in sorted(target.iterdir()):
        print(f"  {file.relative_to(ROOT)}")


if __name__ == "__main__":
    main()
