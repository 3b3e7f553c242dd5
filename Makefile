# These targets install, run, test and benchmark shardkv. Only `up` keeps running, until you press Ctrl-C.
PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
SRC := wire raft shardctrler shardkv client tests bench examples scripts docs/generate.py docs/excerpts.py docs/reference docs/site
PROTOS := $(wildcard proto/*/*.proto)

SEEDS ?= 200
FIRST_SEED ?= 0
CHAOS_SECONDS ?= 60

.PHONY: up run venv pins test test-slow test-release test-compat test-quick lint unit proto proto-check sim-soak ownership-search mutants celery-faults mutate tests-for chaos containers acceptance docs reference bench bench-vs-etcd bench-pairs bench-guard bench-scale bench-large bench-scale-out versions versions-lowest versions-newest prepare-versions wine clean

# Containers often disable Python's bytecode cache. Every process then recompiles all of our code, which takes
# longer than the rest of its startup.
export PYTHONDONTWRITEBYTECODE :=

PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# An isolated build would ignore the pins, and take the newest setuptools.
PIP_PINNED := $(PIP) --constraint requirements/dev.txt --no-build-isolation
# In this environment, `from client import ShardClerk` and `python -m bench.quick` work from any directory.
ADD_CHECKOUT_TO_PATH := import os, site; print(os.getcwd(), file=open(site.getsitepackages()[0] + "/checkout.pth", "w"))

# `make up UP="--port 7500"` passes options on; `shardkv up --help` lists them.
up: run
	$(BIN)/shardkv up $(UP)

# Installs only what a cluster and its web page need, without the test tools.
run: $(VENV)/.run
# Installs everything, including the test and development tools.
venv: $(VENV)/.done

# The environment has absolute paths, so a checkout that was moved or copied installs itself again.
ifneq ($(CURDIR),$(shell cat $(VENV)/lib/python*/site-packages/checkout.pth 2>/dev/null))
.PHONY: $(VENV)/.run
endif

$(VENV)/.run: pyproject.toml requirements/dev.txt
	$(PYTHON) -c 'import sys; assert sys.version_info >= (3, 11), "shardkv needs Python 3.11 or later"'
	$(PYTHON) -m venv $(VENV)
	$(PIP_PINNED) --no-compile setuptools
	$(PIP_PINNED) -e '.[web]'
	$(BIN)/python -c '$(ADD_CHECKOUT_TO_PATH)'
	touch $@

# We use only parts of most of these packages, so Python compiles their modules on first import instead.
$(VENV)/.quick: $(VENV)/.run requirements/quick.txt
	$(PIP) --no-compile --no-deps --requirement requirements/quick.txt
	touch $@

$(VENV)/.done: $(VENV)/.quick
	$(PIP) --no-compile --no-deps --requirement requirements/dev.txt
	touch $@

# Pins the newest versions that pyproject.toml allows, for every supported Python and platform.
COMPILE := $(BIN)/uv pip compile pyproject.toml --quiet --universal --python-version 3.11 --upgrade --no-annotate \
  --custom-compile-command "make pins"
pins:
	test -x $(BIN)/python || $(PYTHON) -m venv $(VENV)
	$(PIP) uv
	$(COMPILE) --extra dev --output-file requirements/dev.txt
	$(COMPILE) --extra test-quick --extra lint --constraint requirements/dev.txt --output-file requirements/quick.txt

# Collecting the tests compiles them once, which each worker would otherwise do. It uses only one core, so
# `make test` runs the linters meanwhile.
$(VENV)/.compiled: $(VENV)/.quick
	-$(BIN)/python -m pytest --tier quick --collect-only >/dev/null
	touch $@

# Runs the linters, the cheap in-process tests, a few simulations, and each command against a real cluster.
# The linters run beside the tests, because they use only one core.
test: $(VENV)/.quick
	$(MAKE) --no-print-directory -j 2 unit lint proto-check

# Runs the other tests: real clusters and disks, old releases, the browser, packages and the manual's examples.
# It also runs most simulations, the other costly tests, and all examples of the property tests.
# It uses more workers than a small machine has cores, because some of these tests wait for timers.
# It prints its 30 slowest tests. PART=1/4 runs only the first of four parts.
test-slow: venv
	$(BIN)/python -m pytest -n 3 --dist worksteal --tier slow --durations 30 $(if $(PART),--part $(PART))

# Runs the further cases of slow tests for which `.ci/run` has no time. tests/harness/release_tier.py lists them.
test-release: venv
	$(BIN)/python -m pytest -n 3 --dist worksteal --tier release

# Runs the last release's tests of the public interfaces against a wheel of the working tree. RELEASE=0.11 chooses
# another release, and TESTS some of its test files or folders. A failure must be fixed, or listed with a reason
# in tests/compat/accepted_failures.toml.
test-compat: venv
	$(BIN)/python -m tests.compat.released_tests $(if $(RELEASE),--release $(RELEASE)) \
	  $(if $(TESTS),--tests $(TESTS)) -- -n 3 --dist worksteal

# Earlier versions had this name for the fast tests.
test-quick: unit

lint: $(VENV)/.quick
	$(BIN)/ruff check $(SRC)
	$(BIN)/ruff format --check $(SRC)
	$(BIN)/python -m scripts.unasync --check
	$(BIN)/python docs/generate.py --check
	$(BIN)/python -m mypy

unit: $(VENV)/.compiled
	$(BIN)/python -m pytest -n 2 --dist worksteal --tier quick --hypothesis-profile quick

# Regenerates the reference pages and the tour's excerpts from the source.
reference: venv
	$(BIN)/python docs/generate.py

# Builds the documentation as an offline site in build/site.
docs: $(VENV)/.docs
	$(BIN)/python docs/site/fetch_mermaid.py
	$(BIN)/python -m sphinx --quiet --fail-on-warning --keep-going -c docs/site . build/site
	@echo "open build/site/index.html"

$(VENV)/.docs: $(VENV)/.run
	$(PIP_PINNED) -e '.[docs]'
	touch $@

# Generated code is committed, so that installing needs no compiler.
proto: venv
	$(BIN)/python proto/generate.py .

proto-check: $(VENV)/.quick
	$(BIN)/python proto/generate.py --check .

# Runs SEEDS seeds of each simulation below, from FIRST_SEED on. A simulation runs all of its seeds, and prints a
# command that replays each failed one. The simulations after a failed one do not run.
sim-soak: $(VENV)/.quick
	$(BIN)/python -m tests.sim.raft_walk $(FIRST_SEED) $(SEEDS)
	$(BIN)/python -m tests.sim.soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.node_soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.majority.liveness.soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.version_soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.disaster_soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.lane_soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.queue_soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.backup_soak --first $(FIRST_SEED) --seeds $(SEEDS)
	$(BIN)/python -m tests.sim.balance_soak --first $(FIRST_SEED) --seeds $(SEEDS)

# Explores every order of the moves, recoveries and repairs of small clusters, in the scopes for which CI has no
# time. A violation prints its shortest trace. It takes about four minutes.
ownership-search: $(VENV)/.quick
	$(BIN)/python -m tests.ownership release

# Plants the bugs that only whole simulated clusters or long random walks find, and checks that each is found
# within its bound of seeds. It takes about five minutes.
mutants: venv
	$(BIN)/python -m pytest -n 2 --dist worksteal -m soak tests/mutants

# Runs Celery workers of every pool through stalls, outages, pauses and kills, on Redis and on shardkv, and
# compares how often each task has started. It needs redis-server, and takes about ten minutes.
celery-faults: venv
	$(BIN)/python -m pytest -n 2 -m "soak or processes" tests/celery/test_against_redis.py

# Plants a sample of small bugs in the lines that have changed since the commit BASE, and prints those that no
# in-process test finds. FILES limits that to some files and folders, and without BASE selects all of their lines.
# MUTANTS and SEED choose the sample. TESTS names the test files or folders to use, instead of all.
mutate: venv
	$(BIN)/python -m scripts.mutate $(if $(BASE),--base $(BASE)) $(if $(FILES),--files $(FILES)) \
	  $(if $(MUTANTS),--mutants $(MUTANTS)) $(if $(SEED),--seed $(SEED)) $(if $(TESTS),--tests $(TESTS))

# Lists the in-process tests that run the source file FILE, the nearest ones first.
tests-for: venv
	$(BIN)/python -m scripts.mutate --tests-for $(or $(FILE),$(error name a source file, as in FILE=raft/wal.py))

# Kills, pauses and partitions real processes and migrates shards under load for CHAOS_SECONDS. It then checks
# the history of clerks and HTTP callers for linearizability and strict serializability.
chaos: venv
	$(BIN)/python -m tests.chaos.run --seconds $(CHAOS_SECONDS)

# Builds the image, and follows docs/containers.md against a real Kubernetes control plane. It needs root and
# micromamba, and installs the rest. PROCEDURE=majority runs only the tests with that word in their names.
containers: venv
	$(BIN)/python -m tests.containers.kubernetes --build-only
	$(BIN)/python -m pytest --exitfirst -vv --durations 0 -m containers -k "$(PROCEDURE)" tests/containers

# Runs the acceptance scenarios of bench/acceptance.py with real processes and real input. It takes minutes.
acceptance: venv
	$(BIN)/python -m bench.acceptance

bench: venv
	$(BIN)/python -m bench.quick

# Benchmarks etcd, ZooKeeper, NATS, Redis and shardkv in turn, each with its own client. As root, it installs
# missing stores from Debian's packages. It skips and names any store that it cannot install.
ROUNDS ?= 3
bench-vs-etcd: venv
	@missing=$$($(BIN)/python -m bench.vs_etcd --missing); \
	if test -n "$$missing" && command -v apt-get >/dev/null && test "$$(id -u)" = 0; then \
	  apt-get update -qq; for each in $$missing; do apt-get install -y -qq --no-install-recommends $$each || true; done; fi
	$(BIN)/python -m bench.vs_etcd --rounds $(ROUNDS)

# Compares throughput, latency and server CPU per operation between the revision BEFORE and the working tree.
BEFORE ?= HEAD
bench-pairs: venv
	$(BIN)/python -m bench.pairs $(BEFORE)

# Fails if the CPU per operation of the servers or the clerk has grown by more than 15% since the last release.
# Only the recipe expands LAST_RELEASE, so the environment exists by then.
LAST_RELEASE ?= $(shell $(BIN)/python -m tests.compat.releases)
bench-guard: venv
	$(BIN)/python -m bench.pairs $(LAST_RELEASE) --guard 15
	$(BIN)/python -m bench.clerks $(LAST_RELEASE) --guard 15

# Measures millions of keys, restarts, YCSB, a large shard map and an idle cluster. It takes about 15 minutes.
bench-scale: venv
	$(BIN)/python -m bench.scale

# Simulates 30 groups with 4,000 shards, and 150 groups with 40,000, from the founding to a retired machine.
# It then measures the controllers at the larger size, with a long history and 1,000 new clerks.
bench-large: venv
	$(BIN)/python -m bench.large
	$(BIN)/python -m bench.controllers

# Measures puts per second with one to four groups at a fixed CPU share per replica. It needs a writable cgroup.
bench-scale-out: venv
	$(BIN)/python -m bench.scale_out

# Tests with the lowest versions of all dependencies, and then with the newest ones on the newest Python.
versions:
	$(MAKE) --no-print-directory versions-lowest
	$(MAKE) --no-print-directory versions-newest

versions-lowest:
	.ci/versions lowest build/lowest $(PYTHON)

versions-newest:
	.ci/versions newest build/newest

# Does the downloading and compiling for `make versions-newest` in advance. It may run beside any other target.
prepare-versions:
	.ci/versions --prepare newest build/newest

# Runs the client and the data commands for Windows under wine. `.ci/wine` lists what it needs.
wine: run
	.ci/wine build/wine

# Removes the environment and the build output. It keeps the data of `make up`, which `rm -r data` deletes.
clean:
	rm -rf $(VENV) build *.egg-info
