# `make demo` and `make test` work on a fresh machine with make and Python 3.14.
# The demo also works on Python 3.15, for which Ray, a development dependency, has no build.

PYTHON ?= python3
SCRIPTS := $(if $(filter Windows_NT,$(OS)),Scripts,bin)
BIN := .venv/$(SCRIPTS)
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile -c constraints.txt
UV := $(BIN)/uv pip install --quiet --python .venv -c constraints.txt
PYTEST := pytest -ra -n 3 --dist worksteal
SOURCES := pyproject.toml constraints.txt $(wildcard src/offbeat/*/*.c src/offbeat/*/*/*/*.c)

# Each of these files marks an installation in .venv: uv, offbeat alone, and the development tools.
HAS_UV := .venv/.uv
HAS_OFFBEAT := .venv/.offbeat
READY := .venv/.ready

# Packages are installed without bytecode, so let Python cache it on first import.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup demo test test-all quick-tests slow-tests coverage compat
.PHONY: docs wheel chaos lint types format clean

# uv is faster than pip but ignores pip's configuration, which may select a smaller torch build or
# the only reachable index. So pip installs torch, and is the fallback for the rest.
install = $(UV) $(1) || $(PIP) $(1)

$(HAS_UV):
	@$(PYTHON) -c 'import sys; sys.version_info < (3, 14) and sys.exit("offbeat requires Python 3.14 or later; name one, as in: make demo PYTHON=python3.14")'
	$(PYTHON) -m venv .venv
	$(PIP) uv
	touch $@

$(HAS_OFFBEAT): $(SOURCES) | $(HAS_UV)
	$(PIP) --no-deps torch
	$(call install,-e .)
	touch $@

$(READY): $(SOURCES) | $(HAS_UV)
	$(PIP) --no-deps torch
	$(call install,-e '.[dev]')
	touch $(HAS_OFFBEAT) $@

setup: $(READY)

# Compare six methods on a cluster with a straggler and write a report, then run one method as real
# processes and replay it. The first three wait for the straggler; the others do not.
# --cluster.backward times all-reduce as DistributedDataParallel runs it; this model fits one bucket.
COMPARED := AllReduceSGD DPSGD LocalSGD BackupSyncSGD AsyncSGD ADPSGD

demo: $(HAS_OFFBEAT)
	rm -rf demo
	$(BIN)/offbeat compare $(COMPARED) --config examples/digits.yaml --tune_for time --seeds 0,1,2 --out demo/comparison
	$(BIN)/offbeat run --method AsyncSGD --optimizer.lr 0.1 --workers 2 --out demo/real --plots
	$(BIN)/offbeat replay demo/real

# Lint, types and every test that is not marked `slow`.
test: $(READY)
	$(MAKE) --jobs 2 lint quick-tests

test-all: test
	$(MAKE) slow-tests

quick-tests: $(READY)
	$(BIN)/$(PYTEST) -m 'not slow'

slow-tests: $(READY)
	$(BIN)/$(PYTEST) -m slow

# Line coverage of all tests, including the processes that they start. Tracing slows them down.
coverage: $(READY)
	rm -rf build/coverage
	-COVERAGE_FILE=$(CURDIR)/build/coverage/data $(BIN)/coverage run -m $(PYTEST) --timeout 1200
	$(BIN)/coverage combine --quiet
	$(BIN)/coverage html --quiet
	$(BIN)/coverage report

# The quick tests with the oldest and the newest supported Python and dependencies. Each gets an
# environment of several gigabytes in build/, with a wheel of offbeat. Test tools and extras are the
# newest that fit.
INTERPRETER_oldest := .venv
INTERPRETER_newest := 3.15
CONSTRAINTS_oldest := -c build/oldest.txt
# Old packages use what their own newer dependencies have deprecated.
WARNINGS_oldest := -W ignore::DeprecationWarning -W ignore::PendingDeprecationWarning

# Turn each of [project].dependencies, such as numpy>=2.3, into a constraint such as numpy==2.3.*.
build/oldest.txt: pyproject.toml
	mkdir -p build
	sed -nE '/^dependencies = \[/,/^]/s/^ *"([A-Za-z0-9_.-]+)[^>]*>=([0-9.]+).*/\1==\2.*/p' $< > $@

define wheel_environment
	rm -rf build/$@ build/lib.*
	$(BIN)/uv venv --quiet --python $(INTERPRETER_$*) build/$@
	$(BIN)/uv pip install --quiet --python build/$@ $(1)
endef

compat: compat-oldest compat-newest

compat-oldest: build/oldest.txt

compat-%: | $(HAS_UV)
	$(call wheel_environment,$(CONSTRAINTS_$*) '.[test]' '.[analysis]')
	build/$@/$(SCRIPTS)/$(PYTEST) -m 'not slow' $(WARNINGS_$*)

# The documentation site, in build/docs/site. A warning fails the build.
docs: $(READY)
	$(BIN)/python -m website

# A source distribution, and the wheel for this platform and Python that is built from it, in dist/.
wheel: | $(HAS_UV)
	rm -rf dist
	$(BIN)/uv build --quiet --python .venv

# Kill, interrupt and starve real runs, and check for hangs and leaked resources.
chaos: $(READY)
	mkdir -p build
	$(BIN)/python -m benchmarks.faults --out build/chaos.json

lint: types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-logo

types: $(READY)
	$(BIN)/basedpyright

format: $(READY)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

clean:
	rm -rf .venv demo runs build dist
