# Needs Python 3.11 or later, git and make. Everything is installed into .venv and nowhere else.

PYTHON ?= python3
PARALLEL ?= 3
BIN := .venv/bin
INSTALLED := .venv/.installed
ON_15 := $(foreach each,postgres_votes postgres_preflight postgres_faults barrier* session_failures coordinator \
	limiter_on_servers,$(wildcard tests/integration/postgres/test_$(each).py))
ON_MYSQL := tests/integration/mysql tests/integration/conformance/test_mysql_participant.py \
	tests/faults/crash/test_mysql_crash.py

# Keep the directory order: the fastest tests come last, so that all workers finish together.
PYTEST = $(BIN)/python -m pytest -q -n $(PARALLEL) --dist loadfile --no-loadscope-reorder

BROWSERS := chromium-headless-shell chromium chromium-browser google-chrome
INSTALL_CHROMIUM := DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends \
	-o DPkg::Lock::Timeout=300 -o Acquire::Retries=5 chromium-headless-shell

# Container images often set it, which makes every test subprocess recompile all modules.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup constraints chromium servers test test-long test-latest test-oldest quick stalls pythons demo demo-cluster demo-services bench log-speed log-scale exhaustive simulate ballots crash torture partitions torture-sagas torture-lras tck powercuts leaks docs docs-serve check clean

help:  ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-14s %s\n", $$1, $$2}' Makefile

setup: $(INSTALLED)  ## create .venv and install everything that development needs

# The constraints also apply to the build backend. uv is used if it is installed, since it is faster.
$(INSTALLED): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null || { \
	    echo "Syncpoint needs Python 3.11 or later, but $(PYTHON) is" \
	        "$$($(PYTHON) --version 2>/dev/null || echo 'not there')." \
	        "Name another one: make $(or $(firstword $(MAKECMDGOALS)),setup) PYTHON=python3.12" >&2; \
	    exit 1; }
	@echo "Installing into .venv: the first time this takes a minute"
	@if command -v uv >/dev/null; then \
	    { test -x $(BIN)/python || uv venv --quiet --python "$(PYTHON)" .venv; } && \
	    uv pip install --quiet --python $(BIN)/python -c constraints.txt -b constraints.txt \
	        -e '.[dev]'; \
	else \
	    { test -x $(BIN)/python || "$(PYTHON)" -m venv .venv; } && \
	    { $(BIN)/python -m pip --version >/dev/null 2>&1 || $(BIN)/python -m ensurepip >/dev/null; } && \
	    PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt \
	        $(BIN)/python -m pip install --quiet --disable-pip-version-check -e '.[dev]'; \
	fi
	@touch $@

# Does not depend on setup, which fails while a pin conflicts with pyproject.toml.
constraints:  ## pin the newest allowed dependency versions in constraints.txt
	@test -x $(BIN)/python || $(MAKE) --no-print-directory setup
	@$(BIN)/python -m tests.dependencies refresh

# The dashboard tests need Chromium. Install it if possible, or fail before the tests start.
# SYNCPOINT_CHROMIUM selects another executable.
chromium:
	@for each in $(or $(SYNCPOINT_CHROMIUM),$(BROWSERS)); do \
	    command -v $$each >/dev/null && exit 0; \
	done; \
	if test -z "$(SYNCPOINT_CHROMIUM)" && test "$$(id -u)" = 0 && command -v apt-get >/dev/null; then \
	    echo "Installing Chromium, for the tests of the daemon's pages"; \
	    $(INSTALL_CHROMIUM) >/dev/null 2>&1 && exit 0; \
	    apt-get update -qq && $(INSTALL_CHROMIUM) >/dev/null && exit 0; \
	fi; \
	echo "The tests of the daemon's pages need Chromium: sudo apt-get install chromium," \
	    "or name the program: SYNCPOINT_CHROMIUM=/path/to/it make test" >&2; \
	exit 1

# Download or build the test servers in advance, since doing so inside a test would time it out.
servers: setup
	@$(BIN)/python -m tests.support.programs

test: setup chromium servers  ## run all tests, some of PostgreSQL's on 15 too; the last line is the summary
	@echo "Version-sensitive tests on PostgreSQL 15"
	@SYNCPOINT_TEST_POSTGRESQL=15 $(PYTEST) $(ON_15)
	@echo "All tests on PostgreSQL 18"
	@$(PYTEST)

test-long: setup chromium servers  ## run the tests marked `long`, which `make test` leaves out
	@echo "The MySQL tests on MySQL 8.4; all other runs use MariaDB"
	@SYNCPOINT_TEST_MYSQL=mysql $(PYTEST) -m 'not docker' $(ON_MYSQL)
	@echo "The tests marked long"
	@$(PYTEST) -m long

test-latest: servers  ## run the driver-facing tests, or TESTS, on the newest allowed dependencies
	@$(BIN)/python -m tests.dependencies latest $(TESTS)

test-oldest: servers  ## run the driver-facing tests, or TESTS, on the lowest allowed dependencies
	@$(BIN)/python -m tests.dependencies oldest $(TESTS)

quick: setup  ## run the tests that need no server, in seconds
	@$(BIN)/python -m pytest -q tests/unit

stalls: setup  ## TESTS=tests/unit: run tests under simulated machine stalls
	@$(BIN)/python -m tests.stalls $(TESTS)

pythons: setup  ## PYTHONS=3.11,3.15 TESTS=tests/unit: run tests on all or the given Python versions
	@$(BIN)/python -m tests.pythons $(or $(PYTHONS),all) $(TESTS)

demo: setup  ## watch a crash between two commits, and the recovery
	@$(BIN)/syncpoint demo

demo-cluster: setup  ## watch coordinators, etcd's leader and a service being killed under load
	@$(BIN)/syncpoint demo --cluster

demo-services: setup  ## KILLS=12 KAFKA=1 ETCD=1: run a shop of three services under random kills
	@$(BIN)/python -m tests.faults.shop --kills $(or $(KILLS),12) $(if $(SEED),--seed $(SEED)) \
	    $(if $(KAFKA),--kafka) $(if $(ETCD),--etcd)

bench: setup  ## benchmark against hand-written 2PC on the same servers
	@$(BIN)/syncpoint bench

log-speed: setup  ## LOGS=postgresql,etcd: benchmark all or the given decision logs
	@$(BIN)/python -m benchmarks.log_speed $(if $(LOGS),--logs $(LOGS))

log-scale: setup  ## LOGS=consul,etcd: measure the periodic jobs at 10,000 and 100,000 sagas and keys
	@$(BIN)/python -m benchmarks.log_scale $(if $(LOGS),--logs $(LOGS))

exhaustive: setup  ## model-check the protocol core with larger bounds
	@$(BIN)/python -m tests.models.exhaustive

simulate: setup  ## SEED=7 replays one simulated history, SEEDS=1000 runs that many; SAGAS=1 simulates sagas
	@$(BIN)/python -m tests.$(if $(SAGAS),saga_)simulation $(if $(SEED),--seed $(SEED),--seeds $(or $(SEEDS),1000))

ballots: setup  ## HISTORIES=100000: simulate the Paxos log under faults; SUITES=1 adds real databases
	@$(BIN)/python -m tests.models.ballots --histories $(or $(HISTORIES),100000) $(if $(SUITES),--suites) \
	    $(if $(RULES),--rules)

crash: setup  ## KAFKA=1 MYSQL=mariadb STORE=paxos DRIVER=asyncpg: inject every fault at every effect boundary on real servers
	@$(BIN)/python -m tests.faults.crash --all $(if $(KAFKA),--kafka) $(if $(STORE),--store $(STORE)) \
	    $(if $(DRIVER),--driver $(DRIVER)) $(if $(MYSQL),--mysql $(MYSQL))

torture: setup  ## MINUTES=3 SEED=7 KAFKA=1 STORE=etcd MYSQL=mariadb: kills, pauses, cuts; SETUP=separate|participant|paxos: failovers
	@$(BIN)/python -m tests.faults.torture$(if $(SETUP),.failover --setup $(SETUP)) \
	    --minutes $(or $(MINUTES),3) $(if $(SEED),--seed $(SEED)) \
	    $(if $(KAFKA),--kafka) $(if $(STORE),--store $(STORE)) $(if $(MYSQL),--mysql $(MYSQL))

partitions: setup  ## LOG=paxos MINUTES=2 PLANTED=1: drop packets between network namespaces (root only)
	@$(BIN)/python -m tests.faults.partitions --minutes $(or $(MINUTES),2) $(if $(LOG),--log $(LOG)) \
	    $(if $(SEED),--seed $(SEED)) $(if $(PLANTED),--planted)

torture-sagas: setup  ## SAGAS=10000 KILLS=200: check that sagas finish under random kills, and count their effects
	@$(BIN)/python -m tests.faults.torture.sagas --sagas $(or $(SAGAS),10000) --kills $(or $(KILLS),200)

torture-lras: setup  ## ACTIONS=1000 KILLS=30: check that LRAs close or cancel consistently under random kills
	@$(BIN)/python -m tests.faults.torture.lras --actions $(or $(ACTIONS),1000) --kills $(or $(KILLS),30)

tck: setup  ## TESTS=TckTests KILL_EVERY=4: the test suite of MicroProfile LRA; needs Java 17 and Maven
	@$(BIN)/python -m tests.faults.tck $(if $(TESTS),--tests $(TESTS)) \
	    $(if $(KILL_EVERY),--kill-every $(KILL_EVERY))

powercuts: setup  ## CUTS=30: simulate power loss on the log's disk; needs root and loop devices
	@$(BIN)/python -m tests.faults.torture.power --cuts $(or $(CUTS),30)

leaks: setup  ## TRANSACTIONS=20000: check for resource leaks in transactions with Kafka
	@$(BIN)/python -m tests.faults.torture.leaks --transactions $(or $(TRANSACTIONS),20000)

# The build cache does not track the Python source that the reference is generated from.
docs: setup  ## build the manual into site/; broken links and anchors fail
	@$(BIN)/zensical build --strict --clean

docs-serve: docs  ## preview the manual at http://127.0.0.1:8000
	@$(BIN)/zensical serve

check: setup  ## lint, format, types and layers
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

clean:  ## remove .venv and every cache
	@rm -rf .venv .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis dist site .cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
