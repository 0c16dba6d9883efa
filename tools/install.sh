#!/usr/bin/env bash
# Installs locked requirements and DWCP into .venv: tools/install.sh -r tools/requirements.txt
#
# uv is several times faster than pip, but doesn't read pip's configuration. So pip does the work
# if that configuration names an index or a proxy, or if uv fails. Both check the same hashes.
set -euo pipefail
pip=(.venv/bin/pip --quiet --disable-pip-version-check install)
uv=(.venv/bin/uv --quiet pip install --python .venv/bin/python)
ours=(--no-build-isolation --no-deps --editable . --editable ./tests/packages)

with_uv() {
    local config cert
    config=$(.venv/bin/pip config list) || return
    ! grep -qE '^[^=]*(index|proxy)' <<<"$config" || return
    cert=$(sed -nE "s/^[^=]*\.cert='(.*)'$/\1/p" <<<"$config" | head -n 1)
    "${pip[@]}" --require-hashes --only-binary :all: -r tools/requirements-install.txt || return
    "${uv[@]}" --system-certs ${cert:+--cert "$cert"} --require-hashes "$@" || return
    "${uv[@]}" "${ours[@]}"
}

pwd >.venv/.checkout
if ! with_uv "$@"; then
    "${pip[@]}" --require-hashes --no-compile "$@"
    "${pip[@]}" "${ours[@]}"
fi
# Compile only the modules that a cluster imports. Python compiles the others at their first use.
.venv/bin/python -c 'import dwcp_gateway.http.server, dwcp_operator.local.control, dwcp_replica.__main__'
