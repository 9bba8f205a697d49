# Needs Python 3.11 or later, git and make. Everything is installed into .venv and nowhere else.

PYTHON ?= python3
BIN := .venv/bin
INSTALLED := .venv/.installed
COLLECTED := .venv/.collected

# The number of workers. tests/support/scheduling.py chooses it, and distributes the tests.
PARALLEL ?= auto
PYTEST = $(BIN)/python -m pytest -q -n $(PARALLEL) --dist loadgroup --no-loadscope-reorder \
	--install-programs

ON_15 = $(foreach each,postgres_votes postgres_preflight postgres_faults barrier* session_failures \
	coordinator limiter_on_servers,$(wildcard tests/integration/postgres/test_$(each).py)) \
	tests/integration/differential
ON_MYSQL = tests/integration/mysql tests/integration/conformance/test_mysql_participant.py \
	tests/faults/crash/test_mysql_crash.py

LIST_TARGETS := awk -F ':.*\#\# ' '/^[a-z-]+:.*\#\# / {printf "  make %-14s %s\n", $$1, $$2}'

# Container images often set it, which makes every test subprocess recompile all modules.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup quick test test-long check docs demo bench clean

help:  ## list the main targets; `make help-all` adds simulations, torture runs and others
	@$(LIST_TARGETS) Makefile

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

quick: PARALLEL = logical
quick: setup  ## run the unit tests, which need no server
	@$(PYTEST) tests/unit

test: setup  ## run `make check` and the tests; AREA=postgres runs only one area's tests
	$(if $(AREA),,@$(MAKE) --no-print-directory -j 2 check $(COLLECTED))
	@$(PYTEST) $(if $(AREA),--area=$(AREA))

# The first run downloads the servers and compiles the test modules beside mypy, which uses one core.
# Otherwise every worker would compile them. The test run reports collection errors.
$(COLLECTED): $(INSTALLED)
	@$(BIN)/python -m pytest --collect-only --install-programs >/dev/null || true
	@touch $@

test-long: setup  ## run the tests marked `long`, and others on more server versions
	@echo "Version-sensitive tests on PostgreSQL 15"
	@SYNCPOINT_TEST_POSTGRESQL=15 $(PYTEST) $(ON_15)
	@echo "The MySQL tests on MySQL 8.4; all other runs use MariaDB"
	@SYNCPOINT_TEST_MYSQL=mysql $(PYTEST) -m 'not docker' $(ON_MYSQL)
	@echo "The etcd tests on the current etcd, which is built with Go once"
	@# Exporting the variable, even empty, overrides the default in tests/conftest.py.
	@SYNCPOINT_ETCD="$$SYNCPOINT_ETCD" $(PYTEST) -k etcd
	@echo "The tests marked long"
	@$(PYTEST) -m long

check: setup  ## lint, format, types and layers
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

# The build cache does not track the Python source that the reference is generated from.
docs: setup  ## build the manual into site/; broken links and anchors fail
	@$(BIN)/zensical build --strict --clean

demo: setup  ## watch a crash between two commits, and the recovery
	@$(BIN)/syncpoint demo

bench: setup  ## benchmark against hand-written 2PC on the same servers
	@$(BIN)/syncpoint bench

clean:  ## remove .venv and every cache
	@rm -rf .venv .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis dist site .cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

include tests/Makefile
