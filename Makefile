# `make demo`, `make check` and `make test` work on a fresh machine with Python 3.11 and make.

PYTHON ?= python3
BIN := .venv/bin
READY := .venv/.ready
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
UV := $(BIN)/uv pip install --quiet --python $(BIN)/python
CURVLINOPS := curvlinops-for-pytorch einconv einops linear-operator

# Packages are installed without bytecode, so let Python cache it on first import.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup demo check quick-tests test tests compat docs chaos lint types format clean

setup: $(READY)

$(READY): pyproject.toml constraints.txt $(shell find src -name '*.c')
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	# uv is faster than pip but ignores pip's configuration, which may select a smaller torch build
	# or the only reachable index. So pip installs torch, and is the fallback for the rest.
	$(PIP) -c constraints.txt --no-deps torch uv
	$(UV) -c constraints.txt -e '.[dev]' || $(PIP) -c constraints.txt -e '.[dev]'
	# Tests use timm's optimizers as a reference. Those need none of timm's dependencies.
	$(UV) -c constraints.txt --no-deps timm
	# The analysis extra, without the unused dependencies that would install torchvision.
	$(UV) -c constraints.txt --no-deps $(CURVLINOPS) || $(PIP) -c constraints.txt --no-deps $(CURVLINOPS)
	touch $(READY)

# Compare six methods on a cluster with a straggler and write a report, then run one method as real
# processes and replay it. The first three wait for the straggler; the others do not.
# --cluster.backward times all-reduce as DistributedDataParallel runs it; this model fits one bucket.
COMPARED := AllReduceSGD DPSGD LocalSGD BackupSyncSGD AsyncSGD ADPSGD

demo: $(READY)
	rm -rf demo
	$(BIN)/offbeat compare $(COMPARED) --config examples/digits.yaml --cluster.backward 0.67 --seeds 0,1,2 --out demo/comparison
ifeq ($(shell uname),Linux)
	$(BIN)/offbeat run --method AsyncSGD --optimizer.lr 0.1 --workers 2 --out demo/real --plots
	$(BIN)/offbeat replay demo/real
else
	@echo "Skipped the run with real processes, which requires Linux."
endif

# The quick check: lint, types and the tests listed in tests/quick.txt.
check: $(READY)
	$(MAKE) --jobs 2 lint quick-tests

quick-tests: $(READY)
	$(BIN)/pytest -ra @tests/quick.txt

# Lint, types and all tests. With `--jobs 2`, lint and tests run in parallel.
test: lint tests

tests: $(READY)
	$(BIN)/pytest -ra -n 3 --dist worksteal

# The quick tests on the oldest and the newest supported PyTorch. Each gets an environment of several
# gigabytes in build/, with a wheel of offbeat and the newest other dependencies.
TORCH_oldest := torch==2.6.*
TORCH_newest := torch

compat: compat-oldest compat-newest

compat-%: $(READY)
	rm -rf build/$@ build/lib.*
	$(BIN)/uv venv --quiet --python $(BIN)/python build/$@
	$(BIN)/uv pip install --quiet --python build/$@ '$(TORCH_$*)' '.[analysis]' hypothesis pytest pytest-timeout
	build/$@/bin/pytest -ra @tests/quick.txt

# The documentation site, in build/docs/site. A warning fails the build.
docs: $(READY)
	$(BIN)/python -m website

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
	rm -rf .venv demo runs build
