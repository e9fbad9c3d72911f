# Everything from a fresh machine: `make demo`, `make test`. Only Python 3.11 and make are needed.

PYTHON ?= python3
BIN := .venv/bin
READY := .venv/.ready
PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile
UV := $(BIN)/uv pip install --quiet --python $(BIN)/python

# Modules are compiled when they are first imported, and once, whatever the shell has set.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: setup demo test tests chaos lint types format clean

setup: $(READY)

$(READY): pyproject.toml constraints.txt $(shell find src -name '*.c')
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	# uv takes a sixth of pip's time, but reads none of its settings: these may name a smaller build
	# of torch, or the only index that can be reached.
	$(PIP) -c constraints.txt --no-deps torch uv
	$(UV) -c constraints.txt -e '.[dev]' || $(PIP) -c constraints.txt -e '.[dev]'
	# Tests compare with its optimizers, which need none of what the rest of it does.
	$(UV) -c constraints.txt --no-deps timm
	touch $(READY)

# Compare methods of every family in the simulator and write the report; run one for real and replay
# that run. Without names `compare` takes all methods.
COMPARED := SGD AllReduceSGD CompressedAllReduceSGD PowerSGD \
	BackupSyncSGD StaleSynchronousSGD AsyncSGD DANA \
	DPSGD ADPSGD StochasticGradientPush ChocoSGD \
	LocalSGD SlowMo StreamingDiLoCo NoLoCo

demo: $(READY)
	rm -rf demo
	$(BIN)/offbeat compare $(COMPARED) --config examples/digits.yaml --out demo/comparison
	$(BIN)/offbeat run --method AsyncSGD --optimizer.lr 0.1 --workers 2 --out demo/real --plots
	$(BIN)/offbeat replay demo/real

# With `--jobs 2` lint and tests run side by side.
test: lint tests

tests: $(READY)
	$(BIN)/pytest -ra -n 3 --dist worksteal

# Kill, interrupt and starve real runs, and see that nothing hangs and nothing is left.
chaos: $(READY)
	$(BIN)/python benchmarks/chaos.py --out benchmarks/chaos.json

lint: types
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .

types: $(READY)
	$(BIN)/basedpyright

format: $(READY)
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

clean:
	rm -rf .venv demo runs build
