# `make` alone lists the targets.
SHELL := /bin/bash
IS_NEW_ENOUGH := -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null
# The locked libraries have wheels for 3.15, but maybe not for a newer Python.
PYTHON ?= $(or $(shell for python in python3.15 python3; do $$python $(IS_NEW_ENOUGH) && echo $$python && break; done),python3)
CHECK_PYTHON = $(PYTHON) $(IS_NEW_ENOUGH) || { echo "DWCP needs Python 3.15 or newer. Install it, or name it: make PYTHON=/path/to/python3"; exit 1; }
BIN := .venv/bin
PIP := $(BIN)/pip --quiet --disable-pip-version-check
LOCK := $(BIN)/uv pip compile --quiet --universal --python-version 3.15 --generate-hashes --no-header --upgrade
# Many tests wait for timers, so one extra worker keeps the cores busy. Each imports all tests.
WORKERS = $(shell expr $$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN) + 1)
# With this variable set, every process would compile our modules again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-14s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: .venv/.installed ## create .venv and install DWCP into it
setup-dev: .venv/.installed-dev ## like setup, plus the test tools

# The target is pip, because a .venv from `uv venv` lacks it.
.venv/bin/pip: | venv-is-ours
	@$(CHECK_PYTHON)
	@if [ -e .venv/bin/python ]; then .venv/bin/python -m ensurepip --default-pip >/dev/null; \
		else $(PYTHON) -m venv .venv || { rm -f .venv/bin/python*; false; }; fi || \
		{ echo "cannot set up .venv. If Python came from apt, run: apt-get install python3.15-venv"; exit 1; }

# A .venv has absolute paths. In a copy of the checkout, it would run the original's code.
.PHONY: venv-is-ours
venv-is-ours:
	@[ ! -e .venv/.checkout ] || [ "$$(cat .venv/.checkout)" -ef . ] || \
		{ echo ".venv was set up for another folder. Run: rm -r .venv"; exit 1; }
	@[ ! -e $(BIN)/python ] || $(BIN)/python $(IS_NEW_ENOUGH) || \
		{ echo ".venv has a Python older than 3.15. Run: rm -r .venv"; exit 1; }

# site-packages is listed to bring back the locked versions after `uv run` has installed others.
INSTALL_INPUTS := .venv/bin/pip tools/requirements-build.txt pyproject.toml tests/packages/pyproject.toml
INSTALL_INPUTS += $(if $(wildcard .venv/bin/pip),$(wildcard .venv/lib/*/site-packages))

.venv/.installed: $(INSTALL_INPUTS) tools/requirements.txt
	@echo "installing DWCP into .venv"
	@tools/install.sh -r tools/requirements.txt -r tools/requirements-build.txt
	@touch $@

.venv/.installed-dev: $(INSTALL_INPUTS) tools/requirements-dev.txt
	@echo "installing DWCP and the test tools into .venv"
	@tools/install.sh -r tools/requirements-dev.txt -r tools/requirements-build.txt
	@touch .venv/.installed $@

lock: .venv/bin/pip ## update the locked requirements
	@$(PIP) install --require-hashes -r tools/requirements-install.txt
	@$(LOCK) pyproject.toml --extra server -o tools/requirements.txt
	@$(LOCK) pyproject.toml --extra server --group dev -o tools/requirements-dev.txt
	@$(LOCK) --group audit -o tools/requirements-audit.txt
	@$(LOCK) --group build -o tools/requirements-build.txt
	@$(LOCK) --group install -o tools/requirements-install.txt
	@$(LOCK) --group mutants -c tools/requirements-dev.txt -o tools/requirements-mutants.txt
	@$(LOCK) pyproject.toml examples/shop/requirements.in -o tests/support/peers/environments/shop.txt

.PHONY: audit
audit: ## look up known vulnerabilities of the locked dependencies; needs the internet and Node.js
	@tools/audit.sh $(PYTHON)

demo: setup ## four replicas; one is killed, one lies; nothing is lost (no root, no network)
	@$(BIN)/dwcp demo --file examples/quickstart.yaml

kube-demo: setup-dev ## the same on real Kubernetes, on this machine, as root (Debian)
	@$(BIN)/python -m support.kube.demo

kube-down: setup ## remove everything that kube-demo started
	@$(BIN)/python -m support.kube.demo down

.PHONY: deploy undeploy
# IMAGE counts only as an argument. In the environment, it may name another project's image.
deploy: ## install the operator in kubectl's current context; a remote cluster needs IMAGE=registry.example/dwcp
	@$(CHECK_PYTHON)
	@$(if $(filter environment,$(origin IMAGE)),IMAGE=) $(PYTHON) -m tools.deploy deploy

undeploy: ## remove the operator, and keep all clusters and their data
	@$(CHECK_PYTHON)
	@$(PYTHON) -m tools.deploy undeploy

lint: setup-dev ## check the repository: format, types, imports, links and generated files
	@$(BIN)/ruff format --check --quiet . || { echo "not formatted: run  $(BIN)/ruff format ."; exit 1; }
	@$(BIN)/ruff check --quiet .
	@$(BIN)/mypy
	@$(BIN)/pytest -q -m lint

# Importing aiohttp parses the system's CA file twice, in every process. These tests don't need it.
PYTEST = SSL_CERT_FILE=/dev/null $(BIN)/pytest -q -n $(WORKERS) --maxprocesses 8 --dist worksteal --durations=10

test: setup-dev ## every feature once, also on real processes; needs no root
	@$(PYTEST)

.PHONY: test-thorough
test-thorough: setup-dev ## further cases of each feature; needs no root
	@$(PYTEST) -m "thorough and not (slow or kube or lint)"

test-slow: setup-dev ## planted bugs, campaigns, fuzzers and other programs, or one JOB=planted (Debian, as root)
	@$(BIN)/python -m support.jobs slow $(JOB)

test-kube: setup-dev ## the tests on real Kubernetes, which it installs, or one JOB=main (Debian, as root)
	@$(BIN)/python -m support.jobs kube $(JOB)

.PHONY: mutants
mutants: setup-dev ## count how many of 100 random small bugs the tests catch; takes SEED, COUNT, CODE and TESTS
	@tools/install.sh -r tools/requirements-mutants.txt
	@SSL_CERT_FILE=/dev/null $(BIN)/python -m tools.mutants $(SEED:%=--seed=%) $(COUNT:%=--count=%) $(CODE:%='--code=%') $(TESTS)

.PHONY: year
year: setup-dev ## a year of ordinary use in an hour, as root; writes benchmarks/reports/year.md
	@$(BIN)/python benchmarks/soak.py --write

.PHONY: rehearsal
rehearsal: setup-dev ## an hour of production on real Kubernetes, as root; or only STEPS="upgrade restore"; writes build/rehearsal
	@$(BIN)/python -m support.rehearsal --steps $(STEPS)

bench: setup-dev ## compare with etcd, about 25 minutes; writes docs/reference/performance.md
	@$(BIN)/python -m compare etcd values neighbours --write

bench-regions: setup-dev ## compare with etcd across regions, about seven minutes; needs root; writes benchmarks/reports/regions.md
	@$(BIN)/python -m compare regions --write

bench-edits: setup-dev ## compare edits with puts and pycrdt, about five minutes; needs root; writes benchmarks/reports/document-performance.md
	@$(BIN)/python benchmarks/edits.py --write

bench-limits: setup-dev ## check the limits on pauses and other times, or ONLY=cli; needs an idle Debian, as root
	@$(BIN)/python benchmarks/speed_limits.py $(ONLY)

bench-all: bench ## bench, and the other measurements of speed, about 40 minutes; writes benchmarks/results and the pages
	@$(BIN)/python -m compare lists python cometbft --write
	@$(BIN)/python benchmarks/targets.py --write
	@$(BIN)/python benchmarks/million.py --write benchmarks/reports/memory.md
	@test -z "$$DWCP_CASES" || $(BIN)/python benchmarks/documents.py --traces "$$DWCP_CASES/text_traces" --write
	@$(BIN)/python benchmarks/load/slow_links.py

.PHONY: bench-long
bench-long: setup-dev ## faults, fleets, many clusters and large stores, for hours; needs root and 60 GiB of disk; writes their pages
	@$(BIN)/python benchmarks/reliability.py --minutes 60
	@unshare --net $(BIN)/python benchmarks/fleet.py --write
	@$(BIN)/python benchmarks/operator_kwok.py --write benchmarks/reports/operator-scale.md
	@$(BIN)/python benchmarks/large_store.py large-values build/large-store --write
	@$(BIN)/python benchmarks/large_store_kube.py --write

docs: setup-dev ## build the documentation site into build/site; needs Node.js
	@cd console/page && npm ci --no-audit --no-fund --silent
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --quiet
	@echo "open build/site/index.html; for search, run  $(BIN)/mkdocs serve"

console: ## build the web console into the Python package; needs Node.js
	@cd console/page && npm ci --no-audit --no-fund --silent && npm run --silent check && npm run --silent build

picture: setup-dev ## take the README's picture of the console, about five minutes; needs Chromium
	@$(BIN)/python -m support.console.readme_picture

release: setup ## build the wheel, image, charts, manifest, OLM bundle, SBOM, notes and checksums into dist
	@$(BIN)/python -m tools.release $(or $(IMAGE),dwcp)

.PHONY: record
record: setup-dev ## record the logs, formats and data that later versions must keep; or only PARTS="logs shapes"
	@$(BIN)/python -m support.freeze $(PARTS)

reference: setup-dev ## write the reference pages that come from the code
	@$(BIN)/python -m tools.reference

generate: reference ## regenerate CRDs, alert rules, reference pages, traces and latency tables
	@$(BIN)/python -m tools.crds > crds/dwcpclusters.yaml
	@cp crds/dwcpclusters.yaml charts/dwcp-operator/files/dwcpclusters.yaml
	@$(BIN)/python -m tools.crds backups > crds/dwcpbackups.yaml
	@cp crds/dwcpbackups.yaml charts/dwcp-operator/files/dwcpbackups.yaml
	@$(BIN)/python -m tools.monitoring
	@$(BIN)/python -m tools.values_schema > charts/dwcp-cluster/values.schema.json
	@$(BIN)/python -m grpc_tools.protoc -I gateway --python_out=gateway --pyi_out=gateway gateway/dwcp_gateway/proto/*.proto
	@$(BIN)/pytest -q tests/replica/consensus/test_traces.py --rewrite
	@$(BIN)/dwcp sim latency --write benchmarks/reports

.PHONY: console picture help setup setup-dev lock demo kube-demo kube-down lint test test-slow test-kube bench bench-regions bench-edits bench-limits bench-all docs generate reference release
