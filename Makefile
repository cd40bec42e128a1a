# Holdfast: `make cluster` for three local nodes, `make test` for everything a change must pass.
# The verbs are thin; the work is in `holdfast local …` and cargo.

CARGO ?= cargo
# The folder that cargo builds into. Only verbs that need it ask cargo, and each of them once.
TARGET = $(eval TARGET := $$(shell $$(GIVEN) CARGO="$(CARGO)" tests/target-dir))$(TARGET)
# Before version 4.4, make hides the variables of its command line from `shell`, but not from cargo.
GIVEN = $(if $(value CARGO_TARGET_DIR),CARGO_TARGET_DIR='$(value CARGO_TARGET_DIR)')
BIN = $(TARGET)/release
HOLDFAST = "$(BIN)/holdfast"
# Without the program: names the local nodes that run, and fails if there are any.
RUNNING := sh crates/local/src/running.sh .cluster
DELETE := sh crates/local/src/delete.sh .cluster
# Ends verbs that need the program if it is not there, with the remedy.
BUILT = test -x $(HOLDFAST) || \
	{ echo 'nothing is built yet: `make cluster` builds and starts three nodes' >&2; exit 2; }
# Only `make cluster TLS=1` encrypts: in the environment, the name may belong to another program.
ENCRYPTED = $(if $(findstring command,$(origin TLS)),$(filter-out 0 no false,$(TLS)))
# The verbs print text, whatever other commands are to print.
unexport HOLDFAST_OUTPUT
SECONDS ?= 10
KEYS ?= 10000000
REPORT ?= $(TARGET)/bench-engine-report

# One selection of packages for all programs: with another one cargo would choose other features of
# libraries, and build most crates once more.
PROGRAMS := $(CARGO) build --release --workspace --bins --examples --quiet
PROGRAM = "$(TARGET)/release/examples"

# `cargo doc` checks every crate that another one needs. It takes over what `cargo clippy` has just
# checked if it names the same compiler with the same arguments, here `-D warnings`. With another
# toolchain than the default one it checks them again.
DRIVER = $(wildcard $(shell rustc --print sysroot)/bin/clippy-driver)
AS_CLIPPY = $(if $(subst cargo,,$(CARGO)),,$(if $(DRIVER),RUSTC_WORKSPACE_WRAPPER="$(DRIVER)" \
	CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__))

.DEFAULT_GOAL := help
.PHONY: help build cluster stop wipe start kill pause resume restart pids status logs \
        test lint verify fix bench bench-engine storm-storage simulate campaign determinism \
        leases steps torture availability lifetimes trials abuse fuzz score defects ci \
        conformance bench-etcd bench-plan upgrade-test test-rest test-console test-patroni \
        coverage bench-profile dist

help: ## list the verbs
	@awk -F':.*## ' '/^[a-z -]+:.*## /{n = split($$1, verbs, " "); \
		for (i = 1; i <= n; i++) printf "  %-13s %s\n", verbs[i], $$2}' $(MAKEFILE_LIST)

build: ## build target/release/{holdfast,holdfastd}
	@test -x $(HOLDFAST) || echo "The first build takes some minutes."
	@$(CARGO) build --release --workspace --bins
	@test -x $(HOLDFAST) -a -x "$(BIN)/holdfastd"

dist: ## the fastest programs, for production: target/guided/{holdfast,holdfastd}; slow
	@CARGO="$(CARGO)" bench/profile/guided

cluster: build ## three local nodes, ready to use; keeps data; NODES=5 has five; TLS=1 encrypts them
	@$(HOLDFAST) local start $(if $(NODES),--nodes $(NODES)) $(if $(ENCRYPTED),--tls)

stop: ## stop the local nodes; keeps data
	@if [ -x $(HOLDFAST) ]; then $(HOLDFAST) local stop; else $(RUNNING); fi

wipe: ## stop, then delete the local data
	@if [ -x $(HOLDFAST) ]; then $(HOLDFAST) local wipe; else $(RUNNING) && $(DELETE); fi

start kill pause resume restart: ## one local node: make kill NODE=2
	@test -n "$(NODE)" || { echo "say which node: make $@ NODE=1" >&2; exit 2; }
	@$(BUILT)
	@$(HOLDFAST) local $@ $(NODE)

pids: ## lines "NODE PID" of the running local nodes
	@$(BUILT)
	@$(HOLDFAST) local pids

status: ## state of the local nodes; exit 0 only if all are healthy
	@$(BUILT)
	@$(HOLDFAST) local status

logs: ## log of one local node: make logs NODE=1
	@$(BUILT)
	@$(HOLDFAST) local logs $(NODE)

test: ## everything a change must pass
	@CARGO="$(CARGO)" tests/run

lint: ## formatting, house style, clippy, documentation warnings; never writes
	@$(CARGO) fmt --all --check
	@$(CARGO) test --profile quick --quiet -p holdfast-tidy --test all
	@$(CARGO) clippy --profile quick --workspace --all-targets --quiet -- -D warnings
	@$(CARGO) clippy --profile quick --manifest-path tests/campaigns/Cargo.toml --workspace \
		--target-dir "$(TARGET)" --lib --bins --test all --quiet -- -D warnings
	@$(AS_CLIPPY) RUSTDOCFLAGS="-D warnings" \
		$(CARGO) doc --profile quick --workspace --no-deps --quiet

verify: lint test ## lint and test; never writes

fix: ## format and apply clippy's suggestions
	@$(CARGO) clippy --release --workspace --all-targets --fix --allow-dirty --allow-staged --quiet
	@$(CARGO) fmt --all

bench: ## cost of calls, ranges and idle nodes, with aims, on own nodes (SECONDS=10 per cell, ONLY=)
	@test -n "$(HOLDFAST_BINARY)" || $(CARGO) build --profile dist --workspace --bins --quiet
	@"$(or $(HOLDFAST_BINARY),$(TARGET)/dist/holdfast)" bench suite --seconds $(SECONDS) \
		$(if $(ONLY),--only $(ONLY))

simulate: ## one seed on simulated network, time and disks, with its trace: make simulate SEED=7
	@$(PROGRAMS)
	@$(PROGRAM)/simulate replay $(or $(SEED),1)

campaign: ## many seeds; what fails is kept in target/simulate (RUNS= SEED=first SECONDS_EACH=)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate campaign $(or $(RUNS),2000) $(or $(SEED),1000) $(SECONDS_EACH)

leases: ## no stale read under wrong clocks, pauses, restarts (SCHEDULES= SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate leases $(or $(SCHEDULES),5000) $(SEED)

steps: ## driver, leader, source or target is killed at each step of a move (RUNS=200 SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate steps $(or $(RUNS),200) $(SEED)

determinism: ## same seed, same trace to the byte, in two processes (SEEDS= SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate same $(or $(SEEDS),4) $(SEED)

torture: ## real processes, every workload and nemesis (MINUTES=10 SEED= ONLY=kind,kind WITH=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture run --minutes $(or $(MINUTES),10) $(if $(SEED),--seed $(SEED)) \
		$(if $(ONLY),--only $(ONLY)) $(if $(WITH),--with $(WITH))

upgrade-test: ## three nodes from a release to this version, back and forward (FROM=fcd813d4 SEED=)
	@$(PROGRAMS)
	@released=$$(CARGO="$(CARGO)" tests/released/build $(FROM)) && \
		$(PROGRAM)/torture upgrade --from "$$released" --seed $(or $(SEED),1)

availability: ## how long no write succeeds after a fault (EVENTS=30 of each, ONLY=kill,pause,…)
	@$(PROGRAMS)
	@$(PROGRAM)/torture availability --events $(or $(EVENTS),30) $(if $(ONLY),--only $(ONLY))

lifetimes: ## leases of real processes that end early or late (GRANTS=5000 SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture leases --grants $(or $(GRANTS),5000) --seed $(or $(SEED),1)

trials: ## large and long runs: drops, removals, stalls, logins, limits, strangers … (ONLY= SCALE=100)
	@$(PROGRAMS)
	@$(PROGRAM)/trials --scale $(or $(SCALE),100) $(if $(ONLY),--only $(ONLY))

abuse: ## memory of nodes that are given more than they can take (FOR=60 seconds, SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture abuse --seconds $(or $(FOR),60) --seed $(or $(SEED),1)

fuzz: ## decoders of engine and journal, mutated inputs (ROUNDS=20000 each)
	@ROUNDS=$(or $(ROUNDS),20000) $(CARGO) test --release --quiet -p holdfast-lsm \
		-p holdfast-journal --lib fuzz

score: ## the scorecard, all of it or PARTS="torture leases …", written to tests/score (SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/score --seed $(or $(SEED),1) $(PARTS)

defects: ## seeded defects under their scenarios, or under SEEDS=1000 undirected seeds (BUDGET=180)
	@CARGO="$(CARGO)" tests/campaigns/defects/run \
		$(if $(SEEDS),--random $(or $(SEED),1000) $(SEEDS) $(or $(BUDGET),180)) $(NAMES)

coverage: ## functions that random simulations never run (RUNS=200 SEED=first)
	@CARGO="$(CARGO)" tests/coverage $(or $(RUNS),200) $(or $(SEED),1000)

conformance: ## the etcd API held against etcd itself, with its clients (SEEDS=10 ONLY=suite TLS=1)
	@CARGO="$(CARGO)" tests/conformance/run -seeds $(or $(SEEDS),10) $(if $(ONLY),-only "$(ONLY)") \
		$(if $(filter-out 0 no false,$(TLS)),-tls)

test-rest: ## generated requests to the REST API, held against its description (EXAMPLES=100 each)
	@CARGO="$(CARGO)" tests/rest/run --max-examples $(or $(EXAMPLES),100)

test-console: ## the console in headless Chromium, with screenshots (MOCK=1: made-up data, no build)
	@CARGO="$(CARGO)" tests/console/run $(if $(MOCK),mock)

test-patroni: ## Patroni with two PostgreSQL servers, told one address; a node and a leader die
	@CARGO="$(CARGO)" tests/patroni/run

bench-etcd: ## three nodes of etcd beside three of Holdfast (SECONDS=10 ROUNDS=3 ONLY= ETCD_REPORT=)
	@CARGO="$(CARGO)" bench/etcd/run -seconds $(SECONDS) -rounds $(or $(ROUNDS),3) \
		-report "$(or $(ETCD_REPORT),$(TARGET)/bench-etcd-report)" \
		$(if $(ONLY),-only "$(ONLY)")

ci: ## what decides whether a change lands
	@.ci/run

storm-storage: ## long crash, fault, kill and peer runs (IMAGES= FAULTS= KILLS= SEED= REPLAY=)
	@CARGO="$(CARGO)" IMAGES="$(IMAGES)" FAULTS="$(FAULTS)" KILLS="$(KILLS)" SEED="$(SEED)" \
		tests/campaigns/storage/run $(REPLAY)

bench-engine: ## the storage engine beside RocksDB and fjall, restart, expiry (ONLY= SCALE= ROUNDS= REPORT=)
	@CARGO="$(CARGO)" bench/engine/run --keys $(KEYS) --report "$(REPORT)"

bench-profile: ## where the time of a put goes, and what an entry costs (SECONDS=10 ROUNDS=3)
	@CARGO="$(CARGO)" bench/profile/run $(SECONDS) $(or $(ROUNDS),3)
	@echo
	@CARGO="$(CARGO)" bench/profile/counts $(SECONDS)

bench-plan: ## plans for 50 nodes and 2,000 ranges; nodes are lost, join, and get another weight
	@$(CARGO) bench --profile dist --quiet -p holdfast-placement --bench plan
