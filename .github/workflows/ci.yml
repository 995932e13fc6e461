# Calls the same make targets as a developer does. After editing this file, check it with actionlint.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  full:
    name: All checks (Debian)
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # .ci/run installs Debian packages. Its tests create network namespaces and mount small file systems, and
    # need an init process that reaps the daemons they orphan.
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade tests build earlier releases.
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # For Python 3.15, orjson has no wheel that runs with the glibc of Debian 12.
      - uses: dtolnay/rust-toolchain@stable
      - run: .ci/run

  quick:
    name: Python ${{ matrix.python }} (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest]
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
          cache: pip
          cache-dependency-path: requirements.lock
      - run: make test-wheel
      - run: make test

  installer:
    uses: ./.github/workflows/build.yml
