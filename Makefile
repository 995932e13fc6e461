# Requires Python 3.14 or newer, pip and make.
PYTHON ?= python3
# The interpreters for `make test-wheel`.
PYTHONS ?= $(PYTHON)
VENV := .venv
BIN := $(VENV)/bin
# The command that installs packages into the environment. `uv pip install --python .venv` is faster.
INSTALL_PACKAGES ?= $(BIN)/python -m pip install --quiet --disable-pip-version-check
# Tests spend more than half of their time waiting, so five workers suit two cores.
JOBS ?= 5
PYTEST := $(BIN)/python -m pytest -n $(JOBS)

# Tests start thousands of Python processes. With this variable set, each would recompile the product.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help setup lock audit demo lint lint-web docs test test-tools test-slow test-long test-upgrade test-wheel test-deploy test-kubernetes installer test-windows test-all chaos campaign bench clean
.NOTPARALLEL:

help: ## List the targets.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-15s %s\n", $$1, $$2 }' Makefile

setup: $(VENV)/.installed ## Create .venv from the locked dependencies. The other targets do this when needed.

LOCK := uv pip compile --quiet --universal --generate-hashes --no-header
lock: ## Update the lock files after a change of the dependencies (needs uv). ARGS=--upgrade takes the newest versions.
	$(LOCK) $(ARGS) --group dev pyproject.toml requirements.in -o requirements.lock
	$(LOCK) $(ARGS) --group test-tools -c requirements.lock -o requirements-test-tools.lock
	$(LOCK) $(ARGS) --group docs -c requirements.lock -o requirements-docs.lock

demo: setup ## Share a file locally while the Raft leader is killed. FILE=path uses your own file.
	@$(BIN)/trimaran demo $(if $(FILE),--file "$(FILE)")

lint: setup ## Run ruff, mypy --strict and import-linter.
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	! grep -rnE --include='*.py' --exclude-dir=system --exclude-dir=mount 'dir_fd=|mkdir\(mode=|os\.O_|st_blocks|\.lstat\(|\.is_symlink\(|add_signal_handler|pass_fds|"/(proc|sys|dev)/' \
		state_machine cluster peer trimaran trimaran_cli  # Only trimaran.system, and mounts on Linux, may use these.
	$(BIN)/mypy
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin -p state_machine -p cluster -p peer -p trimaran -p trimaran_cli
	$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 -p state_machine -p cluster -p peer -p trimaran -p trimaran_cli
	$(BIN)/lint-imports

lint-web: $(VENV)/biome/.installed ## Check the web UI's JavaScript and CSS with Biome (needs npm). FIX=1 applies fixes.
	$(VENV)/biome/node_modules/.bin/biome check --error-on-warnings $(if $(FIX),--write)

docs: $(VENV)/.docs ## Build the manual, build/manual/index.html. A broken link or anchor is an error.
	$(BIN)/mkdocs build

test: setup ## Run the quick tests, including a real failover and a real transfer (about 3 minutes).
	$(PYTEST) -m "not slow and not long"

test-tools: $(VENV)/.test-tools $(VENV)/axe/.installed ## Install the Python and npm packages that only the slow and long tests need.

test-slow: test-tools ## Run the remaining tests. Some need root, npm or Chromium.
	$(PYTEST) -m "slow and not long"

test-long: test-tools ## Run the tests that are too expensive for CI. Some need root and other programs.
	$(PYTEST) -m long $(ARGS)

test-upgrade: setup ## Upgrade a team from each release, and check the stored formats and protocols (needs the full Git history).
	$(PYTEST) tests/upgrade tests/formats $(ARGS)

test-wheel: setup ## Run the wheel with the newest and the oldest dependencies. PYTHONS="python3.14 python3.15" tests both.
	$(BIN)/python -m testkit.wheel_smoke_test $(PYTHONS)

test-deploy: $(VENV)/hosts/.root $(VENV)/hosts/.wheels ## Run the deployment guides under real systemd, Docker and Podman (needs root and micromamba).
	testkit/hosts/sandbox $(BIN)/python -m pytest tests/deploy/hosts $(ARGS)

test-kubernetes: setup ## Run the Kubernetes guides on a real kubelet (needs root and micromamba).
	testkit/kubernetes/sandbox true  # If this machine cannot run the tests, say so before the downloads.
	$(MAKE) $(VENV)/kubernetes/.programs $(VENV)/kubernetes/.root $(VENV)/hosts/.wheels
	PATH="$(abspath $(VENV))/kubernetes/programs/bin:$$PATH" \
		testkit/kubernetes/sandbox $(BIN)/python -m pytest --no-skips tests/deploy/kubernetes $(ARGS)

installer: setup ## Build the Windows installer in dist/ (needs micromamba, uv and NSIS).
	$(BIN)/python deploy/windows/build.py

test-windows: test-tools ## Install under Wine, and test a Windows device against Linux peers (needs root, Wine and what `installer` needs).
	$(PYTEST) --no-skips tests/windows $(ARGS)

chaos: setup ## Inject faults into a real cluster and check its history (3 minutes). SEED=n repeats a run.
	$(BIN)/python -m chaos_tests.run smoke $(if $(SEED),--seed $(SEED))

AUDIT := uvx pip-audit --strict --no-deps --disable-pip --requirement
audit: ## Look for known vulnerabilities in the locked and in the oldest allowed dependencies (needs uv and the internet).
	$(AUDIT) requirements.lock
	@mkdir -p build
	uv pip compile --quiet --resolution lowest-direct --python-version 3.14 --all-extras pyproject.toml -o build/oldest.txt
	$(AUDIT) build/oldest.txt

test-all: lint lint-web docs test test-slow test-wheel chaos ## Run everything that CI runs.

# Long-running tests that are not part of CI. See chaos_tests/README.md.
campaign.fuzz = $(BIN)/python -m chaos_tests.fuzz
campaign.simulation = $(BIN)/python -m chaos_tests.simulation
campaign.sync = $(BIN)/python -m chaos_tests.sync_simulation
campaign.stalls = $(BIN)/python -m chaos_tests.stalls
campaign.hostile = $(BIN)/python -m chaos_tests.hostile
campaign.nightly = $(BIN)/python -m chaos_tests.run canary && $(BIN)/python -m chaos_tests.run nightly
campaign.soak = $(BIN)/python -m chaos_tests.run long --seconds 3600
campaign.downloads = $(BIN)/python -m chaos_tests.downloads.campaign
campaign.folders = $(BIN)/python -m chaos_tests.folders.campaign
campaign.week = $(BIN)/python -m chaos_tests.folders.week
campaign.travel = $(BIN)/python -m chaos_tests.travel
campaign.year = $(BIN)/python -m chaos_tests.replication.year
campaign.disasters = $(BIN)/python -m chaos_tests.replication.disasters
campaign.fleet-rollout = $(BIN)/python -m chaos_tests.fleet_rollout
campaign.revocation = TRIMARAN_FULL=1 $(PYTEST) tests/access && $(BIN)/python -m chaos_tests.revocation --keep revocation
campaign.swarm = TRIMARAN_SWARM=long $(BIN)/python -m pytest -rPxf tests/peer/strategy/test_simulated_swarms.py
CAMPAIGNS := $(sort $(patsubst campaign.%,%,$(filter campaign.%,$(.VARIABLES))))

campaign: setup ## Run a long test: make campaign NAME=fuzz ARGS="--seed 13". Without NAME, list the campaigns.
	$(or $(campaign.$(NAME)),$(error Set NAME to one of: $(CAMPAIGNS))) $(ARGS)

bench: $(VENV)/.test-tools ## Run the benchmarks (about two hours; see docs/benchmarks.md). FULL=1 adds scenarios and rounds.
	$(BIN)/python -m benchmarks.goals $(if $(FULL),--rounds 5)
	$(BIN)/python -m benchmarks.two_way
	$(BIN)/python -m benchmarks.laptop
	$(BIN)/python -m benchmarks.travel
	$(BIN)/python -m benchmarks.versions
	$(BIN)/python -m benchmarks.survey
	$(BIN)/python -m benchmarks.mounts
	$(BIN)/python -m benchmarks.report
	$(BIN)/python -m benchmarks.swarm $(if $(FULL),--full)
	$(BIN)/python -m benchmarks.reading
	$(BIN)/python -m benchmarks.models
	$(BIN)/python -m benchmarks.consensus $(if $(FULL),,--rounds 2 --trials 5)
	$(BIN)/python -m benchmarks.commands
	$(BIN)/python -m benchmarks.fleet $(if $(FULL),,--peers 100,1000)

clean: ## Delete .venv and the caches.
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache build dist

$(VENV)/.installed: requirements.lock pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' || { echo "Trimaran needs Python 3.14 or newer; found $$($(PYTHON) --version). Try: make PYTHON=python3.14"; exit 2; }
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(INSTALL_PACKAGES) -r requirements.lock
	@$(INSTALL_PACKAGES) --no-deps --no-build-isolation -e .
	@touch $@

# Playwright, pandas, pyarrow, Dask, and uv with libtorrent. If they cannot be installed, their tests are skipped.
$(VENV)/.test-tools: requirements-test-tools.lock $(VENV)/.installed
	@$(INSTALL_PACKAGES) -r $< && $(BIN)/python -m testkit.network.libtorrent_python && touch $@ || \
		echo "The test tools cannot be installed, so the web UI, BitTorrent, pandas and Dask are not tested."

$(VENV)/.docs: requirements-docs.lock $(VENV)/.installed
	@$(INSTALL_PACKAGES) -r $<
	@touch $@

# The system that the hosts of `make test-deploy` boot, and the wheels that they install. The hosts have no Internet.
$(VENV)/hosts/.root: testkit/hosts/build-root .python-version | $(VENV)/.installed
	$< $(@D)/root
	@touch $@

$(VENV)/hosts/.wheels: testkit/hosts/download-wheels .python-version $(VENV)/.installed
	$< $(BIN)/python $(@D)/wheels
	@touch $@

# The programs of `make test-kubernetes` that Debian does not package, and the base of its images.
$(VENV)/kubernetes/.programs: | $(VENV)/.installed
	@command -v micromamba >/dev/null || { echo "The Kubernetes tests need micromamba, which installs Kubernetes."; exit 2; }
	micromamba create --quiet --yes --prefix "$(abspath $(@D))/programs" --override-channels --channel conda-forge \
		kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 etcd coredns
	@touch $@

$(VENV)/kubernetes/.root: testkit/hosts/build-root .python-version | $(VENV)/.installed
	$< $(@D)/root --only-base-image
	@touch $@

# axe-core checks the accessibility of the web UI. The lock file has its hash.
$(VENV)/axe/.installed: testkit/axe/package-lock.json $(VENV)/.installed
	@mkdir -p $(@D) && cp testkit/axe/*.json $(@D) && (cd $(@D) && npm ci --silent --ignore-scripts --no-audit --no-fund) && touch $@ || \
		echo "npm cannot install axe-core, so the web UI is not tested."

# Biome formats and lints the web UI. biome.json has its settings.
$(VENV)/biome/.installed: testkit/biome/package-lock.json
	@mkdir -p $(@D) && cp testkit/biome/*.json $(@D) && cd $(@D) && npm ci --silent --ignore-scripts --no-audit --no-fund
	@touch $@
