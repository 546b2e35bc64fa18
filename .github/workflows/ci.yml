# Every job calls .ci/run, make targets or the README's commands, so a failure can be reproduced in a checkout with the same command.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # make compat takes the releases from the history
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make demo
      - run: make dist
      - run: .ci/run # uses the runner's Chrome

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make demo
      - run: make test

  windows:
    runs-on: windows-2025
    timeout-minutes: 45
    steps:
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install -r requirements/dev.txt
      - run: python -m pip install --no-deps -e .
      - run: python examples/document_review/demo.py
      - run: python -m pytest --part quick -n 4 --dist worksteal
      - run: python -m tests.campaigns.soak --store sqlite --seconds 120

  all:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm # has Wine 8
      options: --init --shm-size=1g
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: mamba-org/setup-micromamba@v2
      - name: Install the programs that the tests need
        run: |
          apt-get update
          apt-get install --yes --no-install-recommends chromium chromium-l10n pgbouncer redis-server prometheus wine wine64
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test-all
      - run: make test-windows ARGS="--only soak"

  # Debian 12 packages the oldest PostgreSQL and Valkey that we support.
  versions:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm
      options: --init --shm-size=1g
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install the oldest versions
        run: |
          sed -i 's/bookworm-updates/& bookworm-backports/' /etc/apt/sources.list.d/debian.sources
          apt-get update
          apt-get install --yes postgresql-15 valkey-server
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: make test-versions
