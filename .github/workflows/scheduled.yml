# Runs what CI cannot: the long tests, the deployment guides, and checks against the releases and the vulnerabilities of dependencies that were published since the last commit.
# After editing this file, check it with actionlint.
name: Scheduled

on:
  schedule:
    - cron: "23 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    name: Long tests (Debian)
    runs-on: ubuntu-latest
    timeout-minutes: 300
    # The container is the same as in ci.yml, for the same reasons.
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
      - run: .ci/run-long

  deployment:
    name: Deployment guides (Debian)
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: python:3.14-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test installs an earlier release.
      - uses: mamba-org/setup-micromamba@v2
      - run: apt-get update && apt-get install -y debootstrap systemd-container iproute2 procps
      - run: make test-deploy

  kubernetes:
    name: Kubernetes guides (Ubuntu)
    # This job has no container, because the kubelet needs cgroup controllers, and a disk that can hold an overlay.
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # The upgrade test builds the image of an earlier release.
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      # The runner already has containerd and runc, from Docker's packages, which conflict with Ubuntu's.
      - run: sudo apt-get update && sudo apt-get install -y buildah containernetworking-plugins debian-archive-keyring debootstrap
      - run: sudo env "PATH=$PATH" make test-kubernetes

  fresh-dependencies:
    name: Newest dependencies, Python ${{ matrix.python }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Allow the newest aiohttp
        run: |
          sed -i -E 's/"(aiohttp>=[0-9.]+),<[0-9.]+"/"\1"/' pyproject.toml
          ! git diff --quiet pyproject.toml
      - run: make test-wheel
      - run: pip install uv
      - run: make lock ARGS=--upgrade
      - run: make test

  audit:
    name: Known vulnerabilities of the dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install uv
      - run: make audit
