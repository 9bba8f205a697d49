# Needs Python 3.15 or later, git and make. Everything is installed into .venv and nowhere else.

PYTHON ?= python3
BIN := .venv/bin
INSTALLED := .venv/.installed
DEMO_INSTALLED := .venv/.demo-installed
COLLECTED := .venv/.collected

# The number of workers. tests/support/scheduling.py chooses it, and distributes the tests.
PARALLEL ?= auto
PYTEST = $(BIN)/python -m pytest -q -n $(PARALLEL) --dist loadgroup --no-loadscope-reorder \
	--install-programs

LIST_TARGETS := awk -F ':.*\#\# ' '/^[a-z-]+:.*\#\# / {printf "  make %-14s %s\n", $$1, $$2}'

# Container images often set it, which makes every test subprocess recompile all modules.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help setup quick test test-all test-remainder test-long check reference docs demo dashboard bench cost \
	clean

help:  ## list the main targets; `make help-all` adds simulations, torture runs and others
	@$(LIST_TARGETS) Makefile

setup: $(INSTALLED)  ## create .venv and install everything that development needs

$(INSTALLED): EXTRA = dev
$(DEMO_INSTALLED): EXTRA = demo

# The constraints also apply to the build backend. uv is used if it is installed, since it is faster.
# Most installed modules are never imported, so Python compiles them on first use instead of pip.
$(INSTALLED) $(DEMO_INSTALLED): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null || { \
	    echo "Syncpoint needs Python 3.15 or later, but $(PYTHON) is" \
	        "$$($(PYTHON) --version 2>/dev/null || echo 'not there')." \
	        "Name another one: make $(or $(firstword $(MAKECMDGOALS)),setup) PYTHON=python3.15" >&2; \
	    exit 1; }
	@echo "Installing syncpoint[$(EXTRA)] into .venv"
	@if command -v uv >/dev/null; then \
	    { test -x $(BIN)/python || uv venv --quiet --python "$(PYTHON)" .venv; } && \
	    uv pip install --quiet --python $(BIN)/python -c constraints.txt -b constraints.txt \
	        -e '.[$(EXTRA)]'; \
	else \
	    { test -x $(BIN)/python || "$(PYTHON)" -m venv .venv; } && \
	    { $(BIN)/python -m pip --version >/dev/null 2>&1 || $(BIN)/python -m ensurepip >/dev/null; } && \
	    PIP_CONSTRAINT=constraints.txt PIP_BUILD_CONSTRAINT=constraints.txt \
	        $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile \
	        -e '.[$(EXTRA)]'; \
	fi
	@touch $@ $(DEMO_INSTALLED)

quick: PARALLEL = logical
quick: setup  ## run the fast unit tests, which need no server
	@$(PYTEST) --suite=main tests/unit

# tests/support/suites.py assigns each test to a suite.
test: setup  ## run `make check` and the main tests; AREA=postgres runs all tests of one area instead
	$(if $(AREA),,@$(MAKE) --no-print-directory -j 2 check $(COLLECTED)-main)
	@$(PYTEST) $(if $(AREA),--area=$(AREA),--suite=main)

test-all: test  ## run `make test`, then the tests of other servers, browsers and older releases
	$(if $(AREA),,@$(MAKE) --no-print-directory test-remainder)

test-remainder: $(COLLECTED)-remainder
	@$(PYTEST) --suite=remainder
	@$(MAKE) --no-print-directory remainder-kafka-3.9

# Downloads a suite's servers and compiles its modules once, which every worker would otherwise do.
# The test run reports collection errors.
$(COLLECTED)-%: $(INSTALLED)
	@$(BIN)/python -m pytest --collect-only --install-programs --suite=$* >/dev/null || true
	@touch $@

test-long: setup  ## run the tests marked `long`, and more server versions; PART=crash runs one part
	$(if $(filter-out $(LONG_PARTS),$(PART)),$(error PART=$(PART) is not one of: $(LONG_PARTS)))
	@$(MAKE) --no-print-directory --keep-going -j 1 $(addprefix long-,$(or $(PART),$(LONG_PARTS)))

check: setup  ## lint, format, types and layers
	@$(BIN)/ruff check .
	@$(BIN)/ruff format --check .
	@$(BIN)/mypy
	@$(BIN)/lint-imports

reference: setup  ## regenerate the manual's pages of settings, commands, metrics and log events
	@$(BIN)/python -m docgen

# The build cache does not track the Python source that the API reference is generated from.
docs: setup  ## build the manual into site/; broken links and anchors fail
	@$(BIN)/zensical build --strict --clean

# With other goals, the demo shares their installation: under -j, two would write to .venv at once.
DEMO_SETUP := $(if $(filter-out demo dashboard clean,$(MAKECMDGOALS)),setup,$(DEMO_INSTALLED))

demo: $(DEMO_SETUP)  ## watch a crash between two commits, and the recovery
	@$(BIN)/syncpoint demo

dashboard: $(DEMO_SETUP)  ## run the dashboard on real servers under a small load, until Ctrl-C
	@$(BIN)/syncpoint demo --dashboard

bench: setup  ## benchmark against hand-written 2PC on the same servers
	@$(BIN)/syncpoint bench

cost: setup  ## check a transaction's work against its budget; EXPLAIN=1, RECORD=1, TIMED=1, STACKS=django
	@$(BIN)/python -m benchmarks.cost $(if $(EXPLAIN),--explain) $(if $(RECORD),--record) \
	    $(if $(TIMED),--timed) $(if $(STACKS),--stacks $(STACKS))

clean:  ## remove .venv and every cache
	@rm -rf .venv .pytest_cache .mypy_cache .ruff_cache .import_linter_cache .hypothesis dist site .cache
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +

include tests/Makefile
