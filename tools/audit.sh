#!/usr/bin/env bash
# Looks up known vulnerabilities of the locked dependencies: tools/audit.sh python3
#
# Fails if it finds one, or if a lookup fails. The locks in tests/support are left out: they pin
# other people's programs, which only the tests run.
set -euo pipefail
venv=$(mktemp -d)
trap 'rm -r "$venv"' EXIT
"$1" -m venv "$venv"
"$venv/bin/pip" --quiet --disable-pip-version-check install --no-compile \
    --require-hashes --only-binary :all: -r tools/requirements-audit.txt

status=0
for lock in tools/requirements*.txt; do
    echo "$lock"
    "$venv/bin/pip-audit" --strict --disable-pip --require-hashes -r "$lock" || status=1
done
echo console/page/package-lock.json
npm audit --package-lock-only --prefix console/page || status=1
exit "$status"
