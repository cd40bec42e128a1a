# Holdfast: `make cluster` for three local nodes, `make test` for the tests, `make help` for more.
# The targets are thin; the work is in `holdfast local …` and cargo.

export CARGO ?= cargo
# The directory that cargo builds into. Only targets that need it ask cargo, and each of them once.
TARGET = $(eval TARGET := $$(shell $$(GIVEN) CARGO="$(CARGO)" tests/target-dir))$(TARGET)
# Before version 4.4, make hides the variables of its command line from `shell`, but not from cargo.
GIVEN = $(if $(value CARGO_TARGET_DIR),CARGO_TARGET_DIR='$(value CARGO_TARGET_DIR)')
BIN = $(TARGET)/release
HOLDFAST = "$(BIN)/holdfast"
# Without the program: names the local nodes that run, and fails if there are any.
RUNNING := sh crates/tools/local/src/running.sh .cluster
DELETE := sh crates/tools/local/src/delete.sh .cluster
# Stops targets that need the program if it is not there, with the remedy.
BUILT = test -x $(HOLDFAST) || \
	{ echo 'nothing is built yet: run `make cluster` to build and start three nodes' >&2; exit 2; }
# Only `make cluster TLS=1` encrypts: in the environment, the name may belong to another program.
ENCRYPTED = $(if $(findstring command,$(origin TLS)),$(filter-out 0 no false,$(TLS)))
# The targets print text, whatever other commands are to print.
unexport HOLDFAST_OUTPUT
SECONDS ?= 10
KEYS ?= 10000000
REPORT ?= $(TARGET)/bench-engine-report

BINARIES := -p holdfast-cli -p holdfast-server
# `--all-targets` would leave out the test programs called `long`, which have `test = false`.
ALL_TARGETS := --lib --bins --examples --benches --test '*'
STORAGE = --manifest-path tests/campaigns/Cargo.toml --target-dir "$(TARGET)"

# `PROFILE=dev` on the command line runs a campaign in the build of the tests; `quick` is an alias.
CAMPAIGN_PROFILE := $(if $(findstring command,$(origin PROFILE)),$(PROFILE:quick=dev),release)
RUNNER_PROFILE := $(CAMPAIGN_PROFILE)
# Runs the campaign that is named like the target. Each listed variable that is set becomes an
# option: SECONDS_EACH=5 is `--seconds-each 5`.
campaign = PROFILE=$(CAMPAIGN_PROFILE) $(CARGO) run --profile $(RUNNER_PROFILE) --quiet \
	-p holdfast-tests --bin campaign -- $@ $(strip $(foreach name,$1,$(option)))
option = $(if $($(name)),--$(shell echo $(name) | tr A-Z_ a-z-) $($(name)))

.DEFAULT_GOAL := help
.PHONY: help help-all build cluster stop wipe start kill pause resume restart pids status logs \
        test test-long lint lint-code verify fix bench bench-engine storm-storage simulate campaign \
        determinism leases steps torture availability lifetimes trials abuse fuzz score defects ci \
        conformance bench-etcd bench-plan upgrade-test test-rest test-console test-patroni \
        coverage bench-scale bench-profile bench-lists bench-report dist check-platforms test-s3 \
        test-kubernetes bench-footprint package test-deploy test-clients bench-sdk splits operator \
        transactions disasters neighbors lint-docs release-check size test-all test-crates \
        bench-large

# `##@` begins a group. `make help` lists the targets with `##`, `make help-all` also those with `###`.
help help-all:
	@awk -F':.* ###? ' -v all=$(filter help-all,$@) '/^##@/ { print substr($$0, 5) } \
		/^[a-z -]+:.* ## / || all && /^[a-z -]+:.* ### / { n = split($$1, names, " "); \
			for (i = 1; i <= n; i++) printf "  %-13s %s\n", names[i], $$2 } \
		END { if (!all) print "`make help-all` lists all targets." }' $(MAKEFILE_LIST)

##@ Build

build: ## build holdfast and holdfastd in target/release
	@test -x $(HOLDFAST) || echo "The first build takes several minutes."
	@$(CARGO) build --release $(BINARIES)
	@test -x $(HOLDFAST) -a -x "$(BIN)/holdfastd"

package: ## build a static tarball, a Debian package and an image context in target/package (slow)
	@deploy/package

dist: ## build profile-guided production binaries in target/guided (slow)
	@bench/profile/guided

##@ Local cluster

cluster: build ## build and start three local nodes, keeping existing data (NODES=5 TLS=1)
	@$(HOLDFAST) local start $(if $(NODES),--nodes $(NODES)) $(if $(ENCRYPTED),--tls)

status: ## show the status of the nodes; fails unless all are healthy
	@$(BUILT)
	@$(HOLDFAST) local status

logs: ## print the log of a node (NODE=1)
	@$(BUILT)
	@$(HOLDFAST) local logs $(NODE)

stop: ## stop the nodes and keep their data
	@if [ -x $(HOLDFAST) ]; then $(HOLDFAST) local stop; else $(RUNNING); fi

wipe: ## stop the nodes and delete their data
	@if [ -x $(HOLDFAST) ]; then $(HOLDFAST) local wipe; else $(RUNNING) && $(DELETE); fi

start: ## start one node (NODE=2)
kill: ## kill one node with SIGKILL (NODE=2)
pause: ### pause one node with SIGSTOP (NODE=2)
resume: ### resume a paused node (NODE=2)
restart: ### restart one node (NODE=2)
start kill pause resume restart:
	@test -n "$(NODE)" || { echo "specify a node: make $@ NODE=1" >&2; exit 2; }
	@$(BUILT)
	@$(HOLDFAST) local $@ $(NODE)

pids: ### print "NODE PID" for each running node
	@$(BUILT)
	@$(HOLDFAST) local pids

##@ Tests

test: ## test the binaries of `make cluster` end to end (PROFILE=dev: those of test-crates)
	@PROFILE=$(CAMPAIGN_PROFILE) tests/run e2e $(BESIDE)

test-all: ## the same, then the tests of all crates and a short simulation
	@PROFILE=$(CAMPAIGN_PROFILE) tests/run e2e,crates

test-crates: ### run only the tests of the crates and the short simulation
	@tests/run crates

test-long: ## run the slower tests: faults, long simulations, examples, storage campaigns
	@tests/run long $(BESIDE)

test-clients: ## lint, test and install the SDKs for Python and Go (CHECKS="lint test install")
	@tests/clients $(or $(CHECKS),lint test install)

lint: lint-code lint-docs ## check formatting, style rules, clippy, dependencies and documentation

lint-code: ### the same without the documentation
	@$(CARGO) fmt --all --check
	@$(CARGO) test --quiet -p holdfast-tidy --test all
	@$(CARGO) clippy $(ALL_TARGETS) --quiet -- -D warnings
	@$(CARGO) clippy $(STORAGE) --all-targets --quiet -- -D warnings
	@tests/dependencies

size: ### print the code lines of each crate, and their change since a commit (SINCE=HEAD)
	@tests/size "$(or $(SINCE),HEAD)"

lint-docs: ### check that the documentation of the code builds without warnings
	@RUSTDOCFLAGS="-D warnings" $(CARGO) doc --no-deps --quiet

fix: ## format the code and apply clippy's suggestions
	@$(CARGO) clippy $(ALL_TARGETS) --fix --allow-dirty --allow-staged --quiet
	@$(CARGO) fmt --all

ci: ## run test-all, test-long, lint-code and test-clients, as CI does
verify: ### same as ci
ci verify:
	@.ci/run

release-check: ## run all checks that CI leaves out (ONLY=)
	@ONLY="$(ONLY)" tests/release-check

conformance: ## compare the etcd API with a real etcd server (SEEDS=10 ONLY=suite TLS=1)
	@tests/conformance/run -seeds $(or $(SEEDS),10) $(if $(ONLY),-only "$(ONLY)") \
		$(if $(filter-out 0 no false,$(TLS)),-tls)

test-deploy: ### test the tarball, the Debian package, the image, Compose and the chart (ONLY=)
	@ONLY="$(ONLY)" tests/deploy/run

test-rest: ### test the REST API against its OpenAPI description (EXAMPLES=100 per operation)
	@tests/rest/run --max-examples $(or $(EXAMPLES),100)

test-console: ### test the console in headless Chromium (MOCK=1 uses mock data and skips the build)
	@tests/console/run $(if $(MOCK),mock)

test-s3: ### back up to a real S3 server, SeaweedFS, restart it meanwhile, and restore
	@tests/s3

test-kubernetes: ### run kube-apiserver on Holdfast, and move a running one from etcd (ONLY=)
	@tests/conformance/kubernetes/run $(if $(ONLY),-only "$(ONLY)")

test-patroni: ### run Patroni with two PostgreSQL servers through node and leader failures
	@tests/patroni/run

check-platforms: ### build a program with the SDK for macOS, and check the errors on other platforms
	@tests/platforms

##@ Campaigns (`cargo campaign NAME --help` has the details and defaults)

simulate: ## replay one seed of a simulation and print its trace (SEED= OF=)
	@$(call campaign,SEED OF)

campaign: ## simulate many seeds with random faults (RUNS= SEED= SECONDS_EACH=)
	@$(call campaign,RUNS SEED SECONDS_EACH)

torture: ## test real processes under every workload and fault (MINUTES= SEED= ONLY= WITH= SDK=)
	@$(call campaign,MINUTES SEED ONLY WITH SDK)

leases: ### check for stale reads under clock faults, pauses and restarts (SCHEDULES= SEED=)
	@$(call campaign,SCHEDULES SEED)

steps: ### kill the driver, leader, source or target at each step of a move (RUNS= SEED=)
	@$(call campaign,RUNS SEED)

splits: ### kill or pause any party at each step of a split (RUNS= SEED=)
	@$(call campaign,RUNS SEED)

operator: ### restart, replace and drain nodes whenever all are ready (RUNS= SEED=)
	@$(call campaign,RUNS SEED)

transactions: ### simulate transactions across ranges under random faults (RUNS= SEED=)
	@$(call campaign,RUNS SEED)

determinism: ### check that a seed produces the same trace in two processes (SEEDS= SEED=)
	@$(call campaign,SEEDS SEED)

availability: ### measure write downtime after each kind of fault (EVENTS= ONLY= PROGRAM=)
	@$(call campaign,EVENTS ONLY PROGRAM)

lifetimes: ### check that leases expire on time on real processes (GRANTS= SEED=)
	@$(call campaign,GRANTS SEED)

abuse: ### measure the memory use of overloaded nodes (FOR= SEED=)
	@$(call campaign,FOR SEED)

neighbors: ### check that greedy keyspaces do not disturb a quiet one (RUNS= SEED=)
	@$(call campaign,RUNS SEED)

disasters: ### compare random backups, restores and recoveries with a model (RUNS= STEPS= SEED=)
	@$(call campaign,RUNS STEPS SEED)

trials: ### run large-scale tests of drops, removals, stalls, logins and limits (ONLY= SCALE=)
	@$(call campaign,ONLY SCALE)

upgrade-test: ## upgrade from an older version, roll back, and upgrade again (FROM= SEED=)
	@$(call campaign,FROM SEED)

storm-storage: ### crash and corrupt the engine and journal (IMAGES= FAULTS= KILLS= SEED= REPLAY=)
	@$(call campaign,IMAGES FAULTS KILLS SEED REPLAY PEERS SCHEDULES)

fuzz: ### fuzz the decoders of the engine, journal and etcd snapshots (ROUNDS=)
	@$(call campaign,ROUNDS)

defects: ### check that tests, or random seeds, catch injected bugs (NAMES= SEEDS= SEED= BUDGET=)
	@$(call campaign,NAMES SEEDS SEED BUDGET)

# For these, the runner only starts other builds, so it shares that of the tests.
storm-storage fuzz defects: RUNNER_PROFILE := dev

score: ## write the reliability scorecard to tests/score (PARTS="torture leases …" SEED=)
	@$(call campaign,SEED) $(PARTS)

coverage: ### list the functions that random simulations never reach (RUNS=200 SEED=first)
	@tests/coverage $(or $(RUNS),200) $(or $(SEED),2000)

##@ Benchmarks

bench: ## measure the cost of requests, ranges and idle nodes (SECONDS=10 per measurement, ONLY=)
	@test -n "$(HOLDFAST_BINARY)" || $(CARGO) build --profile dist $(BINARIES) --quiet
	@"$(or $(HOLDFAST_BINARY),$(TARGET)/dist/holdfast)" bench suite --seconds $(SECONDS) \
		$(if $(ONLY),--only $(ONLY))

bench-etcd: ## compare Holdfast with etcd (SECONDS=10 ROUNDS=3 ONLY= CLIENTS= ETCD_REPORT=)
	@bench/workloads/run etcd -duration $(SECONDS)s -rounds $(or $(ROUNDS),3) \
		-report "$(or $(ETCD_REPORT),$(TARGET)/bench-etcd-report)" \
		$(if $(ONLY),-cells "$(ONLY)") $(if $(CLIENTS),-concurrency "$(CLIENTS)")

bench-footprint: ### compare memory and disk space with etcd under Kubernetes' requests (SCALE=100)
	@bench/workloads/run footprint

bench-large: ### run Kubernetes' requests on 24 GB in one etcd keyspace, and replace a node (SCALE=100)
	@bench/workloads/run large

bench-lists: ### compare the CPU time of lists and counts with etcd (ROUNDS=3 SMALL= HOLDFAST_BINARY=)
	@bench/workloads/run lists -rounds $(or $(ROUNDS),3) $(if $(SMALL),-small)

bench-sdk: ### measure watches, leases, scans and capacity by number of nodes (ROUNDS=5 ONLY=)
	@bench/workloads/run "$(or $(ONLY),sdk)" -rounds $(or $(ROUNDS),5)

bench-report: ### measure one build, and update the figures and charts of the benchmarks page
	@bench/report

bench-engine: ### compare the storage engine with RocksDB (ONLY= SCALE= ROUNDS= REPORT=)
	@bench/engine/run --keys $(KEYS) --report "$(REPORT)"

bench-scale: ### measure reads, writes, memory and restarts of a large node (KEYS=10000000 NODES=1)
	@test -n "$(HOLDFAST_BINARY)" || $(CARGO) build --release $(BINARIES) --quiet
	@"$(or $(HOLDFAST_BINARY),$(BIN)/holdfast)" bench scale --keys $(KEYS) --seconds $(SECONDS) \
		$(if $(NODES),--nodes $(NODES)) $(if $(CACHE),--cache-bytes $(CACHE))

bench-profile: ### profile puts and measure the cost of a log entry (SECONDS=10 ROUNDS=3)
	@bench/profile/run $(SECONDS) $(or $(ROUNDS),3)
	@echo
	@bench/profile/counts $(SECONDS)

bench-plan: ### time the placement of 2,000 ranges on 50 nodes
	@$(CARGO) bench --profile dist --quiet -p holdfast-placement --bench plan
