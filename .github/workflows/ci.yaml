name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # The tests need Debian and micromamba. Those on Kubernetes create namespaces and mounts.
      image: mambaorg/micromamba:debian12-slim
      options: --privileged --init --user root
    steps:
      - name: Install git, so that the checkout is a repository
        run: apt-get update -qq && apt-get install -y -qq git ca-certificates
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Run the tests
        run: git config --global --add safe.directory "$PWD" && .ci/run

  nightly:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: mambaorg/micromamba:debian12-slim
      options: --privileged --init --user root
    steps:
      - name: Install git, so that the checkout is a repository
        run: apt-get update -qq && apt-get install -y -qq git ca-certificates
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - name: Run the nightly tests
        run: git config --global --add safe.directory "$PWD" && .ci/run nightly

  python:
    strategy:
      fail-fast: false
      matrix:
        python: ["3.12", "3.13", "3.14"]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version: ${{ matrix.python }}
      - run: make demo test

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version: "3.13"
      - run: make demo test

  windows-client:
    runs-on: windows-2025
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - uses: actions/setup-python@e797f83bcb11b83ae66e0230d6156d7c80228e7c # v6.0.0
        with:
          python-version: "3.13"
      - run: pip install . pytest
      - run: pytest --noconftest -c tests/client/standalone.ini tests/client/test_system.py

  kind:
    # This runner comes with Docker, kind, kubectl and Helm.
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      - run: kind create cluster --wait 2m
      - run: make deploy
      - run: kubectl apply -f examples/quickstart.yaml
      - run: kubectl wait --for=condition=Ready dwcp/quickstart --timeout=5m
      - name: Install the kubectl plugin
        run: make setup && echo "$PWD/.venv/bin" >> "$GITHUB_PATH"
      - run: kubectl dwcp put quickstart greeting hello
      - run: make undeploy
      - run: kubectl dwcp get quickstart greeting | grep -x hello
      - if: failure()
        run: kubectl describe pods,pvc,dwcp --all-namespaces
