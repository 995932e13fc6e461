# Needs python3 (3.11+), pip and make, nothing else.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
FILE ?=
SEEDS ?= 1000
RUNS ?= 1000
# Tests wait about as long as they compute, so four workers suit two cores.
JOBS ?= 4
MARKS ?= not slow and not long
HOURS ?= 1
YEARS ?= 10
ROUNDS ?= 3
SECONDS ?= 60
PEERS ?=
SEED ?=

# Tests start thousands of Python processes. With this variable, each would compile the product anew.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup wheel demo test test-slow test-long test-tools pictures lint fuzz simulate swarm downloads folders year disasters kubernetes fleet-rollout hostile chaos chaos-nightly chaos-long revocation fleet bench bench-full clean

$(VENV)/.installed: requirements.lock pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { echo "Trimaran needs Python 3.11 or newer; found $$($(PYTHON) --version). Try: make PYTHON=python3.11"; exit 2; }
	@test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check -r requirements.lock
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --no-build-isolation -e .
	@touch $@

setup: $(VENV)/.installed

wheel: setup
	$(BIN)/python -m hatchling build -t wheel

demo: setup
	@$(BIN)/trimaran demo $(if $(FILE),--file "$(FILE)")

test: test-tools
	$(BIN)/python -m pytest -n $(JOBS) -m "$(MARKS)"

test-slow: test-tools
	$(BIN)/python -m pytest -n $(JOBS) -m "slow and not long"

test-long: test-tools
	$(BIN)/python -m pytest -n $(JOBS) -m long

# Playwright drives chromium, libtorrent speaks BitTorrent, and pandas, pyarrow and Dask read through fsspec.
# Where they cannot be installed, their tests are skipped.
$(VENV)/.test-tools: requirements-test-tools.lock $(VENV)/.installed
	@$(BIN)/python -m pip install --quiet --disable-pip-version-check -r $< && touch $@ || \
		echo "The test tools cannot be installed, so the page, BitTorrent, pandas and Dask are not tested."

# axe-core checks that everybody can use the page. The lock file has its hash.
$(VENV)/axe/.installed: testkit/axe/package-lock.json $(VENV)/.installed
	@mkdir -p $(@D) && cp testkit/axe/*.json $(@D) && (cd $(@D) && npm ci --silent --ignore-scripts --no-audit --no-fund) && touch $@ || \
		echo "npm cannot install axe-core, so the page is not tested."

test-tools: $(VENV)/.test-tools $(VENV)/axe/.installed

# The pictures of the page in the documentation.
pictures: test-tools
	TRIMARAN_PICTURES=1 $(BIN)/python -m pytest tests/peer/page

# Simulated swarms, the long ones too (fleets of 500 and 3,000, more seeds, an outage of an hour): some minutes.
swarm: setup
	TRIMARAN_SWARM=long $(BIN)/python -m pytest -rPxf tests/peer/strategy/test_simulated_swarms.py

# A million random commands against the state machine, or one run again with SEED=n: about ten minutes.
fuzz: setup
	$(BIN)/python -m chaos_tests.fuzz $(if $(SEED),--seed $(SEED))

# The cluster under simulated faults: SEEDS of them, or one again with SEED=n (SECONDS of virtual time each).
simulate: setup
	$(BIN)/python -m chaos_tests.simulation --seconds $(SECONDS) $(if $(SEED),--seed $(SEED),--seeds $(SEEDS))

# Downloads on disks that lose writes, fail, fill up and go away: RUNS of them.
downloads: setup
	$(BIN)/python -m chaos_tests.downloads.campaign --runs $(RUNS)

# Real peers whose folders change on both sides, through restarts, kills and a full disk: some minutes.
folders: setup
	$(BIN)/python -m chaos_tests.folders.campaign

# The rules for copies through simulated years of 20 computers: YEARS for each of four teams, or one with SEED=n.
year: setup
	$(BIN)/python -m chaos_tests.copies.year $(if $(SEED),--seed $(SEED),--seeds $(YEARS))

# Real trackers and keepers whose computers are destroyed: ROUNDS seeds of some minutes each, or one with SEED=n.
disasters: setup
	$(BIN)/python -m chaos_tests.copies.disasters $(if $(SEED),--seed $(SEED),--seeds $(ROUNDS))

# 16 real followers, or PEERS, in network namespaces get three versions, while one of them and the leader are killed. Needs root.
fleet-rollout: setup
	$(BIN)/python -m chaos_tests.fleet_rollout --peers $(or $(PEERS),16)

# A hostile account and a leaked key attack real trackers and peers while the leader is killed. Prints latency and memory.
hostile: setup
	$(BIN)/python -m chaos_tests.hostile

# All manifests on a real API server. Needs etcd and the programs of Kubernetes on PATH, and says where to get them.
kubernetes: setup
	$(BIN)/python -m pytest --no-skips tests/deploy/test_kubernetes.py

lint: setup
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/mypy --platform darwin --cache-dir .mypy_cache/darwin -p state_machine -p cluster -p peer -p trimaran -p trimaran_cli
	$(BIN)/lint-imports

# docs/benchmarks.md names the programs that these need.
bench: test-tools
	$(BIN)/python -m benchmarks.swarm
	$(BIN)/python -m benchmarks.versions
	$(BIN)/python -m benchmarks.reading
	$(BIN)/python -m benchmarks.consensus --rounds 2 --trials 5
	$(BIN)/python -m benchmarks.commands
	$(BIN)/python -m benchmarks.fleet

bench-full: test-tools
	$(BIN)/python -m benchmarks.swarm --full
	$(BIN)/python -m benchmarks.versions
	$(BIN)/python -m benchmarks.reading
	$(BIN)/python -m benchmarks.consensus
	$(BIN)/python -m benchmarks.fleet

# What 100, 1,000 and 3,000 peers cost three trackers. PEERS=100,300 chooses other sizes.
fleet: setup
	$(BIN)/python -m benchmarks.fleet $(if $(PEERS),--peers $(PEERS))

chaos: setup
	$(BIN)/python -m chaos_tests.run smoke $(if $(SEED),--seed $(SEED))

chaos-nightly: setup
	$(BIN)/python -m chaos_tests.run nightly $(if $(SEED),--seed $(SEED))
	$(BIN)/python -m chaos_tests.run canary

chaos-long: setup
	$(BIN)/python -m chaos_tests.run long --seconds $$(($(HOURS) * 3600)) $(if $(SEED),--seed $(SEED))

# The whole table of access. Then the time from the acknowledgement of a removal to the last byte served, and a blackout.
revocation: setup
	TRIMARAN_FULL=1 $(BIN)/python -m pytest -n $(JOBS) tests/access
	$(BIN)/python -m chaos_tests.revocation --keep revocation

clean:
	rm -rf $(VENV) .pytest_cache .mypy_cache .ruff_cache build dist
