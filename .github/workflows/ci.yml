# Every job calls make targets or the README's commands, so a failure can be reproduced in a checkout with the same command.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make check
      - run: make site
      - run: make dist
      - run: make demo
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus # has promtool
      - run: make test-alerts
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: make test-typescript

  test:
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
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: sudo apt-get update && sudo apt-get install --yes pgbouncer redis-server
      - run: make test
      - run: make test-rest
      - run: make test-browser # uses the runner's Chrome
      - run: make test-failover
      - run: make test-pgbouncer
      - run: make test-redis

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

  wine:
    runs-on: ubuntu-24.04
    container:
      image: python:3.15-bookworm # has Wine 8
      options: --init --shm-size=1g
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: apt-get update && apt-get install --yes --no-install-recommends wine wine64
      - run: make test-windows

  compat:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # the releases are taken from the history
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make compat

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
