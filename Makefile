# Two commands do everything on a fresh machine: `make demo` and `make test`.
# Both make .venv and install pinned dependencies first; nothing else is needed but Python.
# .ci/python chooses which one, and PYTHON=/path/to/python overrides that.
BIN := .venv/bin
# Allow bytecode caching even if the environment disables it; otherwise every test process recompiles the modules.
export PYTHONDONTWRITEBYTECODE :=
ALL_CORES := -n auto --dist loadgroup --no-loadscope-reorder
# A test that hangs prints its threads' stacks and fails.
DEADLINE := -o faulthandler_timeout=900 -o faulthandler_exit_on_timeout=true --max-worker-restart=0

.PHONY: demo test test-oldest-python test-late ablation test-replicas test-agents test-windows test-vulkan test-soak slow lint lint-page types check release-check benchmarks journeys soak load sim sim-engine failover audit fuzz sanitize sanitize-cpu gpu chaos wheels clean help always

help:           ## Show this list
	@grep -E '^[a-z-]+: .*## ' Makefile | sed -E 's/^([a-z-]+):.*## /\1\t/' | sort

demo: .venv/runtime  ## Run three nodes that adapt to their requests, kill one, and compare every token with a single node's
	@$(BIN)/meshmoe demo

test: .venv/dev  ## Run the default test suite on all cores
	@$(BIN)/python -m pytest $(ALL_CORES) $(DEADLINE) $(SKIPS) $(OPTIONS)

slow: .venv/dev  ## Run the tests that are slow or repeat others (TESTS=tests/api)
	@$(BIN)/python -m pytest -m slow $(ALL_CORES) $(DEADLINE) $(SKIPS) $(OPTIONS) $(TESTS)

test-oldest-python: .venv/3.12/dev  ## Test the engine and the node on the oldest Python, and a mesh of that and the default one
	@.venv/3.12/bin/python -m pytest $(ALL_CORES) $(DEADLINE) $(SKIPS) $(OPTIONS) tests/engine tests/node tests/cli/test_main.py
	@$(BIN)/python -m pytest -m soak $(DEADLINE) $(SKIPS) tests/system/test_two_pythons.py

# These tests depend most on the order of events between threads and between nodes.
ENGINE_TESTS := tests/engine/runtime tests/engine/test_engine.py \
	tests/engine/backends/test_peer_calls.py tests/engine/backends/native/test_draft_model.py \
	tests/engine/scheduler/test_admission.py tests/engine/scheduler/test_concurrent_steps.py
LATE_TESTS := tests/node/test_bounds.py tests/node/test_joining.py tests/network/test_hostile_members.py \
	tests/sharing/drivers/test_custody_driver.py tests/node/serving/test_draft_model.py tests/node/switch/test_switching.py \
	tests/sharing/remote/kv/test_faults.py tests/sharing/remote/kv/test_prefill_route.py
# The default seed changes whenever the source does.
LATE_SEED = $(or $(SEED),$(shell git rev-parse --short=7 HEAD:meshmoe 2>/dev/null),1)
test-late: .venv/dev  ## Run tests of the engine and the node with a late event loop (SEED=1 LATE_TESTS=tests/node)
	@echo "replay: make test-late SEED=$(LATE_SEED)"
	@$(BIN)/python -m pytest --late-loop=$(LATE_SEED) $(ALL_CORES) $(DEADLINE) $(SKIPS) $(LATE_TESTS)
	@$(BIN)/python -m pytest --late-loop=always $(ALL_CORES) $(DEADLINE) $(SKIPS) $(ENGINE_TESTS)

ablation: .venv/dev  ## Disable each rule for moving weights in turn, and check that its test then fails
	@$(BIN)/python -m tests.lab.sim.ablation --jobs 2

benchmarks: .venv/dev  ## Run the documented benchmarks once at their smallest size
	@$(BIN)/python -m pytest -m soak $(DEADLINE) $(SKIPS) $(OPTIONS) tests/benchmarks

test-replicas: .venv/dev  ## Run replicas of the recommended models on two nodes and against llama.cpp, which this downloads
	@.ci/replica-tools
	@$(BIN)/python -m pytest -m "replicas and not soak" -n 2 --dist loadgroup --no-loadscope-reorder $(DEADLINE) --strict-skips $(OPTIONS) tests/replicas

test-windows: .venv/cross-compiler  ## Set up Wine, and test the Windows wheel alone and in a mesh with Linux nodes
	@.ci/test-windows

test-vulkan: .venv/cross-compiler  ## Test the Vulkan backend on a software renderer, which this installs
	@.ci/vulkan $(BIN)/python -m pytest -m vulkan -n 2 --dist load -rsfE $(DEADLINE) $(OPTIONS) tests/vulkan

test-agents: .venv/dev  ## Run real coding agents, which this installs, and test published chat templates (AGENTS="claude codex")
	@.ci/test-agents $(AGENTS)

# The targets benchmarks and test-windows run the others.
test-soak: .venv/3.12/dev  ## Run the tests that take minutes each
	@.ci/replica-tools
	@$(BIN)/python -m pytest -m soak $(DEADLINE) $(SKIPS) $(OPTIONS) --ignore=tests/benchmarks --ignore=tests/system/test_mixed_mesh.py

lint: .venv/dev  ## Check formatting, style and import layers
	@$(BIN)/ruff check . && $(BIN)/ruff format --check . && $(BIN)/lint-imports
	@git ls-files '*.c' '*.h' | xargs $(BIN)/clang-format --dry-run -Werror

OXLINT := .venv/oxlint-1.101.0
lint-page: .venv/dev  ## Lint the web page's JavaScript with oxlint, which this installs with npm
	@test -d $(OXLINT)/node_modules/oxlint || npm install --silent --ignore-scripts --prefix $(OXLINT) oxlint@$(OXLINT:.venv/oxlint-%=%)
	@$(OXLINT)/node_modules/.bin/oxlint --deny-warnings meshmoe/api/page_files

types: .venv/dev  ## Check types with mypy in strict mode
	@$(BIN)/mypy

check: lint types test slow  ## Check style and types, and run the default and slow tests

release-check:  ## Run every test that needs no GPU, with Wine, Vulkan, the agents and the fuzzers; takes hours
	@.ci/run --release

journeys: .venv/dev  ## List, in order, the source files that a token and a migrating expert pass through
	@$(BIN)/python -m meshmoe.lab.journeys

soak: .venv/dev  ## Stress the transport with cancellations and restarts for ten minutes (MINUTES=10 SEED=1)
	@$(BIN)/python -m tests.transport.soak --minutes $(or $(MINUTES),10) --seed $(or $(SEED),1)

load: .venv/runtime  ## Send all kinds of requests to three real processes for an hour, and report their resource use every minute (DURATION=3600s)
	@$(BIN)/meshmoe chaos --only none --nodes 3 --clients 1 --tokens 16 --join "--kv-cache 192MiB" --duration $(or $(DURATION),3600s)

sim: .venv/dev  ## Simulate thousands of meshes with faults (COUNT=10000 SEED=0 JOBS=1)
	@$(BIN)/meshmoe sim --seed $(or $(SEED),0) --count $(or $(COUNT),10000) --jobs $(or $(JOBS),1)

sim-engine: .venv/dev  ## Simulate the real engine with faults, and compare every token (COUNT=2000 SEED=0 JOBS=2 LIMIT=7200s)
	@$(BIN)/meshmoe sim --engine --seed $(or $(SEED),0) --count $(or $(COUNT),2000) --jobs $(or $(JOBS),2) --limit $(or $(LIMIT),7200s)

failover: .venv/dev  ## Kill, pause, remove and add real nodes under ten concurrent requests, and report tokens and pauses
	@$(BIN)/python -m tests.processes.failover

audit: .venv/dev  ## Check the pinned dependencies for known vulnerabilities (queries pypi.org)
	@$(BIN)/pip install -q -c constraints.txt pip-audit && $(BIN)/python -m pip_audit -r constraints.txt --no-deps --disable-pip

fuzz: .venv/3.14/dev  ## Fuzz one target, or all, on Python 3.14, the latest that atheris supports (TARGET=wire SECONDS=60)
	@.venv/3.14/bin/pip install -q -c constraints.txt atheris ziglang
	@.venv/3.14/bin/python -m tests.fuzz $(or $(TARGET),wire) --seconds $(or $(SECONDS),60)

SANITIZED_TESTS := tests/fuzz/test_native_targets.py tests/native/test_matrices.py tests/native/test_formats.py \
	tests/native/test_packed_files.py tests/native/test_integer_attention.py tests/native/test_many_rows.py \
	tests/engine/backends/native/test_relay.py tests/engine/backends/native/test_groups.py
sanitize-cpu: .venv/dev  ## Test and fuzz the C library under AddressSanitizer and UBSan; CI runs it too (SEED=1 MUTATIONS=2000)
	@$(BIN)/python -m tests.ci.sanitized -m "$(or $(MARKERS),not slow)" -n 2 --dist loadgroup $(DEADLINE) $(SKIPS) \
	--fuzz-seed=$(or $(SEED),1) --mutations=$(or $(MUTATIONS),2000) $(SANITIZED_TESTS)

ON_EMULATED_GPU := $(BIN)/python -m pytest -m "" --capture=sys -n 2 \
	tests/engine/backends/gpu/test_gpu_kernels.py tests/engine/backends/gpu/test_gpu_backend.py
sanitize: .venv/dev  ## Run the GPU kernels on the emulated GPU, under AddressSanitizer with threads in reverse order, and under a race detector
	@LD_PRELOAD="$$(g++ -print-file-name=libasan.so) $$(g++ -print-file-name=libstdc++.so)" ASAN_OPTIONS=detect_leaks=0 \
	SHIM_ORDER=1 SHIM_NAN=1 SHIM_FLAGS="-fsanitize=address --param asan-stack=0" $(ON_EMULATED_GPU)
	@SHIM_RACES=1 $(ON_EMULATED_GPU) tests/native/gpu/test_gpu_attention.py tests/engine/backends/gpu/test_gpu_drafts.py

ON_GPU := $(BIN)/python -m pytest -m gpu $(DEADLINE) tests/engine/backends/gpu/test_real_gpu.py
# There is no initcheck, because kernels harmlessly copy Q8Block's uninitialized padding.
SANITIZER := compute-sanitizer --error-exitcode 1 --tool

gpu: .venv/dev  ## On an otherwise idle NVIDIA GPU, test failures and full memory during a request, and run compute-sanitizer
	@$(ON_GPU) -k "not bits"
	@$(SANITIZER) memcheck $(ON_GPU) -n auto -k bits
	@$(SANITIZER) synccheck $(ON_GPU) -n auto -k bits
	@$(SANITIZER) racecheck $(ON_GPU) -n auto -k "bits and not published"

chaos: .venv/runtime  ## Inject faults into five real processes for ten minutes, and check every guarantee (DURATION=600s SEED=1)
	@$(BIN)/meshmoe chaos --duration $(or $(DURATION),600s) --seed $(or $(SEED),1) $(OPTIONS)

WHEELS := x86_64 aarch64 x86_64-windows aarch64-macos
wheels: .venv/cross-compiler  ## Build wheels for Linux (x86-64 and Arm), Windows and macOS into dist/ (WHEELS=x86_64)
	@for machine in $(WHEELS); do MESHMOE_WHEEL=$$machine $(BIN)/python -m hatchling build -t wheel || exit 1; done

clean:          ## Remove the virtual environment and caches
	rm -rf .venv .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache

# Compiles the C library for other machines, for wheels and for the tests that compare its bits. uv installs Windows packages.
.venv/cross-compiler: .venv/dev
	@$(BIN)/pip install -q -c constraints.txt ziglang uv && touch $@

# This file changes only when .ci/venv replaces an environment of another Python, and the stamps below are then stale.
.venv/pyvenv.cfg: always
	@.ci/venv .venv

.venv/runtime: .venv/pyvenv.cfg pyproject.toml constraints.txt
	@sh .ci/install .venv && touch $@

.venv/dev: .venv/pyvenv.cfg pyproject.toml constraints.txt
	@sh .ci/install .venv dev,docs && touch .venv/runtime $@

# The same for another version of Python, such as .venv/3.12/dev.
.venv/%/dev: .venv/dev
	@.ci/venv .venv/$* $* && sh .ci/install .venv/$* dev && touch $@
