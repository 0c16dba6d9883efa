# `make` alone lists the targets.
SHELL := /bin/bash
# The first Python that is new enough. On a Mac, python3 is often too old.
IS_NEW_ENOUGH := -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null
PYTHON ?= $(shell for p in python3 python3.{14,13,12,11} python3; do $$p $(IS_NEW_ENOUGH) && break; done; echo $$p)
BIN := .venv/bin
PIP := $(BIN)/pip --quiet --disable-pip-version-check
LOCK := $(BIN)/uv pip compile --quiet --universal --python-version 3.11 --generate-hashes --no-header --upgrade
# Many tests wait for timers, so one extra worker keeps the cores busy. Each imports all tests.
WORKERS = $(shell expr $$(nproc 2>/dev/null || getconf _NPROCESSORS_ONLN) + 1)
PLAIN := not programs and not kube and not e2e and not long and not lint
PYTEST = $(BIN)/pytest -q -n $(WORKERS) --maxprocesses 8 --dist worksteal --durations=10
# Importing aiohttp parses the system's CA file twice, in every process. Most tests don't need it.
OFFLINE := SSL_CERT_FILE=/dev/null
# The tests in these folders only compute: they never wait, and no result depends on the clock.
COMPUTING := $(addprefix tests/,simulator replica/consensus replica/documents client/crdt operator/plan)
export PYTHONUTF8 := 1
# With this variable set, every process would compile our modules again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "  %-14s%s\n", $$1, $$2 }' $(MAKEFILE_LIST)

setup: .venv/.installed ## create .venv and install DWCP into it
setup-dev: .venv/.installed-dev ## like setup, plus the test tools

# The target is pip, because a .venv from `uv venv` lacks it.
.venv/bin/pip: | venv-is-ours
	@$(PYTHON) $(IS_NEW_ENOUGH) || { echo "DWCP needs Python 3.11 or newer. Install it, or name it: make PYTHON=/path/to/python3 setup"; exit 1; }
	@if [ -e .venv/bin/python ]; then .venv/bin/python -m ensurepip --default-pip >/dev/null; \
		else $(PYTHON) -m venv .venv || { rm -f .venv/bin/python*; false; }; fi || \
		{ echo "cannot set up .venv. On Debian and Ubuntu, run: apt-get install python3-venv"; exit 1; }

# A .venv has absolute paths. In a copy of the checkout, it would run the original's code.
.PHONY: venv-is-ours
venv-is-ours:
	@[ ! -e .venv/.checkout ] || [ "$$(cat .venv/.checkout)" -ef . ] || \
		{ echo ".venv was set up for another folder. Run: rm -r .venv"; exit 1; }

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
	@$(LOCK) pyproject.toml examples/shop/requirements.in -o tests/support/peers/environments/shop.txt

.PHONY: audit
audit: ## look up known vulnerabilities of the locked dependencies; needs the internet and Node.js
	@tools/audit.sh $(PYTHON)

demo: setup ## four replicas; one is killed, one lies; nothing is lost (no root, no network)
	@$(BIN)/dwcp demo --file examples/quickstart.yaml

kube-demo: setup-dev ## the same on real Kubernetes, on this machine, as root (Debian)
	@PYTHONPATH=tests $(BIN)/python -m support.kube.demo

kube-down: setup ## remove everything that kube-demo started
	@PYTHONPATH=tests $(BIN)/python -m support.kube.demo down

.PHONY: deploy undeploy
# IMAGE counts only as an argument. In the environment, it may name another project's image.
deploy: ## install the operator in kubectl's current context; a remote cluster needs IMAGE=registry.example/dwcp
	@$(if $(filter environment,$(origin IMAGE)),IMAGE=) $(PYTHON) -m tools.deploy deploy

undeploy: ## remove the operator, and keep all clusters and their data
	@$(PYTHON) -m tools.deploy undeploy

lint: setup-dev ## check the repository: format, types, imports, links and generated files
	@$(BIN)/ruff format --check --quiet . || { echo "not formatted: run  $(BIN)/ruff format ."; exit 1; }
	@$(BIN)/ruff check --quiet .
	@$(BIN)/mypy
	@$(BIN)/pytest -q -m "lint and not programs"

check: setup-dev ## the tests of `make test` that start no cluster of processes
	@$(OFFLINE) $(PYTEST) -m "$(PLAIN) and not slow and not processes"

test: setup-dev ## every feature once, also on real processes; needs no root
	@$(OFFLINE) $(PYTEST)

planted: setup-dev ## plant known bugs, and check that each one is caught
	@$(OFFLINE) $(PYTEST) -m planted

ci: lint planted ## lint, planted, and the main paths on processes and real Kubernetes (Debian, as root)
	@$(BIN)/pytest -q --durations=10 -m main_path

nightly: ## test-all and test-kube, with the limits on speed checked (an idle Debian, as root)
	@$(MAKE) --no-print-directory --keep-going -j 1 test-all test-timed test-kube PLAIN="$(PLAIN) and not timed"

# One test at a time, because a limit on speed means nothing beside other work.
test-timed: setup-dev
	@DWCP_ASSERT_SPEED=1 $(OFFLINE) $(BIN)/pytest -q -m "timed and not e2e and not long"

test-all: test ## test and lint, plus planted bugs, simulated campaigns and wide variations
	@$(MAKE) --no-print-directory -j 2 WORKERS=logical test-waiting test-computing

.PHONY: planted ci nightly test-timed test-waiting test-computing
test-waiting: setup-dev
	@$(OFFLINE) $(PYTEST) -m "$(PLAIN) and slow" $(addprefix --ignore=,$(COMPUTING))

# At low priority, these use the processor while the others wait. They report when they are done.
test-computing: setup-dev
	@output=$$(nice $(MAKE) --no-print-directory lint 2>&1 && \
		nice $(PYTEST) -m "$(PLAIN) and slow" --timeout 600 $(COMPUTING) 2>&1); \
		code=$$?; printf '\n%s\n' "$$output"; exit $$code

test-kube: ## the tests with etcd, other programs and Kubernetes, which it installs (Debian, as root)
	@$(MAKE) --no-print-directory -j 1 test-programs test-sandbox

.PHONY: test-programs test-sandbox
test-programs: setup-dev
	@$(BIN)/pytest -q --durations=15 -m "programs and not kube and not e2e and not long"

test-sandbox: setup-dev
	@DWCP_ASSERT_SPEED=1 $(BIN)/pytest -q --durations=15 -m "kube and not e2e"

e2e-all: setup-dev ## every test on real Kubernetes, as root, and longer ones on processes; writes build/faults.txt
	@DWCP_ASSERT_SPEED=1 DWCP_RELIABILITY=write DWCP_UPDATES=20 PYTHONPATH=tests $(BIN)/pytest -q --durations=15 -m "kube or e2e"

long: lint ## larger counts: mutated frames, document histories, the fuzzer, simulated runs (about two hours)
	@$(BIN)/pytest -q -n $(WORKERS) --timeout 600 -m long
	@PYTHONPATH=tests $(BIN)/python -m support.replica.fuzz --frames 100000
	@DWCP_FUZZ_FRAMES=100000 $(BIN)/pytest -q --timeout 36000 tests/gateway/grpc/test_rpc.py tests/gateway/http/test_server.py -k 'mutated or never'
	@DWCP_CRDT_EXAMPLES=10000 $(BIN)/pytest -q --timeout 36000 tests/client/crdt
	@$(MAKE) --no-print-directory fuzz
	@$(BIN)/dwcp sim campaign --seconds 1500
	@$(BIN)/dwcp sim campaign --sites --seconds 600
	@$(BIN)/dwcp sim explore --long
	@DWCP_SIM_DIRECTED=100 $(BIN)/pytest -q --timeout 36000 tests/simulator/test_directed_scenarios.py
	@DWCP_SEQUENCES=2000 $(BIN)/pytest -q --timeout 36000 tests/simulator/liars/test_sequences.py

.PHONY: rehearsal
rehearsal: setup-dev ## an hour of production on real Kubernetes, as root; or only STEPS="upgrade restore"; writes build/rehearsal
	@PYTHONPATH=tests $(BIN)/python -m support.rehearsal --steps $(STEPS)

FUZZ_SECONDS := 1800
fuzz: setup-dev ## send extreme operations for 30 minutes (FUZZ_SECONDS), and compare with etcd, which it builds
	@PYTHONPATH=tests $(BIN)/python -m support.fuzzer --seconds $(FUZZ_SECONDS)

sim: setup ## run the simulator with new seeds for a minute
	@$(BIN)/dwcp sim campaign --seconds 60

model: ## search the switching protocol for mistakes, about four minutes (docs/design/epochs.md)
	@PYTHONPATH=tests/packages $(PYTHON) -m dwcp_model

bench: setup-dev ## compare with etcd, about ten minutes; writes docs/reference/performance.md
	@PYTHONPATH=tests:benchmarks $(BIN)/python -m compare etcd --write

bench-regions: setup-dev ## compare with etcd across regions, about five minutes; needs root; writes docs/reference/regions.md
	@PYTHONPATH=tests:benchmarks $(BIN)/python -m compare regions --write

bench-limits: setup-dev ## check the limits on pauses and other times, or ONLY=cli; needs an idle Debian, as root
	@PYTHONPATH=tests $(BIN)/python benchmarks/speed_limits.py $(ONLY)

bench-all: bench ## bench, and the other measurements of speed, about half an hour; writes benchmarks/results and the pages
	@PYTHONPATH=tests:benchmarks $(BIN)/python -m compare lists python cometbft --write
	@$(BIN)/python benchmarks/targets.py --write
	@PYTHONPATH=tests $(BIN)/python benchmarks/load/slow_links.py
	@$(BIN)/python benchmarks/million.py --write docs/reference/memory.md
	@test -z "$$DWCP_CASES" || PYTHONPATH=tests:benchmarks $(BIN)/python benchmarks/documents.py --traces "$$DWCP_CASES/text_traces" --write

docs: setup-dev ## build the documentation site into build/site; needs Node.js
	@cd operator/console && npm ci --no-audit --no-fund --silent
	@NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --quiet
	@echo "open build/site/index.html; for search, run  $(BIN)/mkdocs serve"

console: ## build the web console into the Python package; needs Node.js
	@cd operator/console && npm ci --no-audit --no-fund --silent && npm run --silent check && npm run --silent build

picture: setup-dev ## take the README's picture of the console, about five minutes; needs Chromium
	@PYTHONPATH=tests $(BIN)/python -m support.console.readme_picture

release: setup ## build the wheel, image, charts, manifest, OLM bundle, SBOM, notes and checksums into dist
	@$(BIN)/python -m tools.release $(or $(IMAGE),dwcp)

reference: setup-dev ## write the reference pages for commands, metrics and errors
	@$(BIN)/python -m tools.reference

generate: reference ## regenerate CRDs, reference pages, traces and latency tables
	@$(BIN)/python -m tools.crds > crds/dwcpclusters.yaml
	@cp crds/dwcpclusters.yaml charts/dwcp-operator/files/dwcpclusters.yaml
	@$(BIN)/python -m tools.crds backups > crds/dwcpbackups.yaml
	@cp crds/dwcpbackups.yaml charts/dwcp-operator/files/dwcpbackups.yaml
	@$(BIN)/python -m tools.resource_reference backups > docs/reference/dwcpbackup.md
	@$(BIN)/python -m tools.values_schema > charts/dwcp-cluster/values.schema.json
	@$(BIN)/python -m tools.resource_reference > docs/reference/dwcpcluster.md
	@$(BIN)/python -m grpc_tools.protoc -I gateway --python_out=gateway --pyi_out=gateway gateway/dwcp_gateway/proto/*.proto
	@$(BIN)/pytest -q tests/replica/consensus/test_traces.py --rewrite
	@$(BIN)/dwcp sim latency --write docs/reference

.PHONY: console picture help setup setup-dev lock demo kube-demo kube-down lint check test test-all test-kube e2e-all long fuzz sim model bench bench-regions bench-limits bench-all docs generate reference release
