# Holdfast: `make cluster` for three local nodes, `make test` for the tests, `make help` for more.
# The targets are thin; the work is in `holdfast local …` and cargo.

CARGO ?= cargo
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

# With `PROFILE=quick` on the command line, campaigns check the invariants of openraft.
CAMPAIGN_PROFILE := $(if $(findstring command,$(origin PROFILE)),$(PROFILE),release)
# One selection of packages for all programs: with another one cargo would choose other features of
# libraries, and build most crates once more.
PROGRAMS := $(CARGO) build --profile $(CAMPAIGN_PROFILE) --workspace --bins --examples --quiet
PROGRAM = "$(TARGET)/$(CAMPAIGN_PROFILE)/examples"

# `cargo doc` checks every crate that another one needs. It takes over what `cargo clippy` has just
# checked if it names the same compiler with the same arguments, here `-D warnings`. With another
# toolchain than the default one it checks them again.
DRIVER = $(wildcard $(shell rustc --print sysroot)/bin/clippy-driver)
AS_CLIPPY = $(if $(subst cargo,,$(CARGO)),,$(if $(DRIVER),RUSTC_WORKSPACE_WRAPPER="$(DRIVER)" \
	CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings__CLIPPY_HACKERY__))

.DEFAULT_GOAL := help
.PHONY: help help-all build cluster stop wipe start kill pause resume restart pids status logs \
        test test-long lint lint-code verify fix bench bench-engine storm-storage simulate campaign \
        determinism leases steps torture availability lifetimes trials abuse fuzz score defects ci \
        conformance bench-etcd bench-plan upgrade-test test-rest test-console test-patroni \
        coverage bench-scale bench-profile bench-lists bench-report dist check-platforms test-s3 \
        test-kubernetes bench-footprint package test-deploy test-clients bench-sdk splits operator \
        disasters

# `##@` begins a group. `make help` lists the targets with `##`, `make help-all` also those with `###`.
help help-all:
	@awk -F':.* ###? ' -v all=$(filter help-all,$@) '/^##@/ { print substr($$0, 5) } \
		/^[a-z -]+:.* ## / || all && /^[a-z -]+:.* ### / { n = split($$1, names, " "); \
			for (i = 1; i <= n; i++) printf "  %-13s %s\n", names[i], $$2 } \
		END { if (!all) print "`make help-all` lists all targets." }' $(MAKEFILE_LIST)

##@ Build

build: ## build holdfast and holdfastd in target/release
	@test -x $(HOLDFAST) || echo "The first build takes several minutes."
	@$(CARGO) build --release --workspace --bins
	@test -x $(HOLDFAST) -a -x "$(BIN)/holdfastd"

package: ## build a static tarball, a Debian package and an image context in target/package (slow)
	@CARGO="$(CARGO)" deploy/package

dist: ## build profile-guided production binaries in target/guided (slow)
	@CARGO="$(CARGO)" bench/profile/guided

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

test: ## run the tests of all crates, the three APIs on a real cluster, and a short simulation
	@CARGO="$(CARGO)" tests/run short

test-long: ## run the slower tests: faults, long simulations, examples, storage campaigns
	@CARGO="$(CARGO)" tests/run long $(BESIDE)

test-clients: ## lint, test and install the SDKs for Python and Go (CHECKS="lint test install")
	@CARGO="$(CARGO)" tests/clients $(or $(CHECKS),lint test install)

lint: lint-code ## check formatting, style rules, clippy and documentation without changing files
	@$(AS_CLIPPY) RUSTDOCFLAGS="-D warnings" \
		$(CARGO) doc --profile quick --workspace --no-deps --quiet

lint-code: ### the same without building the documentation
	@$(CARGO) fmt --all --check
	@$(CARGO) test --profile quick --quiet -p holdfast-tidy --test all
	@$(CARGO) clippy --profile quick --workspace --all-targets --quiet -- -D warnings
	@$(CARGO) clippy --profile quick --manifest-path tests/campaigns/Cargo.toml --workspace \
		--target-dir "$(TARGET)" --lib --bins --test all --quiet -- -D warnings

fix: ## format the code and apply clippy's suggestions
	@$(CARGO) clippy --release --workspace --all-targets --fix --allow-dirty --allow-staged --quiet
	@$(CARGO) fmt --all

ci: ## run test, test-long, lint-code and test-clients, as CI does
verify: ### same as ci
ci verify:
	@.ci/run

conformance: ## compare the etcd API with a real etcd server (SEEDS=10 ONLY=suite TLS=1)
	@CARGO="$(CARGO)" tests/conformance/run -seeds $(or $(SEEDS),10) $(if $(ONLY),-only "$(ONLY)") \
		$(if $(filter-out 0 no false,$(TLS)),-tls)

upgrade-test: ## upgrade from an older version, roll back, and upgrade again (FROM=0.2.0 SEED=)
	@$(PROGRAMS)
	@released=$$(CARGO="$(CARGO)" tests/released/build $(FROM)) && \
		$(PROGRAM)/torture upgrade --from "$$released" --seed $(or $(SEED),1)

test-deploy: ### test the tarball, the Debian package, the image, Compose and the chart (ONLY=)
	@CARGO="$(CARGO)" ONLY="$(ONLY)" tests/deploy/run

test-rest: ### test the REST API against its OpenAPI description (EXAMPLES=100 per operation)
	@CARGO="$(CARGO)" tests/rest/run --max-examples $(or $(EXAMPLES),100)

test-console: ### test the console in headless Chromium (MOCK=1 uses mock data and skips the build)
	@CARGO="$(CARGO)" tests/console/run $(if $(MOCK),mock)

test-s3: ### back up to a real S3 server, SeaweedFS, restart it meanwhile, and restore
	@CARGO="$(CARGO)" tests/s3

test-kubernetes: ### run kube-apiserver on Holdfast, and move a running one from etcd (ONLY=)
	@CARGO="$(CARGO)" tests/conformance/kubernetes/run $(if $(ONLY),-only "$(ONLY)")

test-patroni: ### run Patroni with two PostgreSQL servers through node and leader failures
	@CARGO="$(CARGO)" tests/patroni/run

check-platforms: ### build a program with the SDK for macOS, and check the errors on other platforms
	@CARGO="$(CARGO)" tests/platforms

##@ Campaigns

simulate: ## replay one seed of the simulation and print its trace (SEED=7)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate replay $(or $(SEED),1)

campaign: ## simulate many seeds, saving failures in target/simulate (RUNS= SEED=first SECONDS_EACH=)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate campaign $(or $(RUNS),2000) $(or $(SEED),1000) $(SECONDS_EACH)

torture: ## test real processes under every workload and fault (MINUTES=10 SEED= ONLY= WITH= SDK=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture run --minutes $(or $(MINUTES),10) $(if $(SEED),--seed $(SEED)) \
		$(if $(ONLY),--only $(ONLY)) $(if $(WITH),--with $(WITH)) $(if $(SDK),--sdk $(SDK))

score: ## write the reliability scorecard to tests/score (PARTS="torture leases …" SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/score --seed $(or $(SEED),1) $(PARTS)

leases: ### check for stale reads under clock faults, pauses and restarts (SCHEDULES= SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate leases $(or $(SCHEDULES),5000) $(SEED)

steps: ### kill the driver, leader, source or target at each step of a move (RUNS=200 SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate steps $(or $(RUNS),200) $(SEED)

splits: ### kill or pause any party at each step of a split (RUNS=200 SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate splits $(or $(RUNS),200) $(SEED)

operator: ### restart, replace and drain nodes whenever all are ready (RUNS=200 SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate operators $(or $(RUNS),200) $(SEED)

determinism: ### check that a seed produces the same trace in two processes (SEEDS= SEED=first)
	@$(PROGRAMS)
	@$(PROGRAM)/simulate same $(or $(SEEDS),4) $(SEED)

availability: ### measure write downtime after each kind of fault (EVENTS=30 ONLY=kill,pause,…)
	@$(PROGRAMS)
	@$(PROGRAM)/torture availability --events $(or $(EVENTS),30) $(if $(ONLY),--only $(ONLY))

lifetimes: ### check that leases expire on time on real processes (GRANTS=5000 SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture leases --grants $(or $(GRANTS),5000) --seed $(or $(SEED),1)

disasters: ### compare random backups, restores and recoveries with a model (RUNS=30 STEPS=60 SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture disasters --runs $(or $(RUNS),30) --steps $(or $(STEPS),60) \
		--seed $(or $(SEED),1)

trials: ### run large-scale tests of drops, removals, stalls, logins and limits (ONLY= SCALE=100)
	@$(PROGRAMS)
	@$(PROGRAM)/trials --scale $(or $(SCALE),100) $(if $(ONLY),--only $(ONLY))

abuse: ### measure the memory use of overloaded nodes (FOR=60 seconds, SEED=)
	@$(PROGRAMS)
	@$(PROGRAM)/torture abuse --seconds $(or $(FOR),60) --seed $(or $(SEED),1)

storm-storage: ### crash and corrupt the engine and journal (IMAGES= FAULTS= KILLS= SEED= REPLAY=)
	@CARGO="$(CARGO)" IMAGES="$(IMAGES)" FAULTS="$(FAULTS)" KILLS="$(KILLS)" SEED="$(SEED)" \
		tests/campaigns/storage/run $(REPLAY)

fuzz: ### fuzz the decoders of the engine, journal and etcd snapshots (ROUNDS=20000 per decoder)
	@ROUNDS=$(or $(ROUNDS),20000) $(CARGO) test --release --quiet -p holdfast-lsm \
		-p holdfast-journal -p holdfast-bolt -p holdfast-etcdfile --lib fuzz

defects: ### check that the tests, or SEEDS=1000 random seeds, catch injected bugs (BUDGET=180)
	@CARGO="$(CARGO)" tests/campaigns/defects/run \
		$(if $(SEEDS),--random $(or $(SEED),1000) $(SEEDS) $(or $(BUDGET),180)) $(NAMES)

coverage: ### list the functions that random simulations never reach (RUNS=200 SEED=first)
	@CARGO="$(CARGO)" tests/coverage $(or $(RUNS),200) $(or $(SEED),1000)

##@ Benchmarks

bench: ## measure the cost of requests, ranges and idle nodes (SECONDS=10 per measurement, ONLY=)
	@test -n "$(HOLDFAST_BINARY)" || $(CARGO) build --profile dist --workspace --bins --quiet
	@"$(or $(HOLDFAST_BINARY),$(TARGET)/dist/holdfast)" bench suite --seconds $(SECONDS) \
		$(if $(ONLY),--only $(ONLY))

bench-etcd: ## compare Holdfast with etcd (SECONDS=10 ROUNDS=3 ONLY= CLIENTS= ETCD_REPORT=)
	@CARGO="$(CARGO)" bench/etcd/run -seconds $(SECONDS) -rounds $(or $(ROUNDS),3) \
		-report "$(or $(ETCD_REPORT),$(TARGET)/bench-etcd-report)" \
		$(if $(ONLY),-only "$(ONLY)") $(if $(CLIENTS),-clients "$(CLIENTS)")

bench-footprint: ### compare memory and disk space with etcd under Kubernetes' requests (SCALE=100)
	@CARGO="$(CARGO)" bench/etcd/footprint/run

bench-lists: ### compare the CPU time of lists and counts with etcd (ROUNDS=3 SMALL= HOLDFAST_BINARY=)
	@CARGO="$(CARGO)" bench/etcd/lists/run -rounds $(or $(ROUNDS),3) $(if $(SMALL),-small)

bench-sdk: ### compare the puts per second of the Go SDK and etcd's Go client (ROUNDS=5)
	@CARGO="$(CARGO)" bench/sdk/run -rounds $(or $(ROUNDS),5)

bench-report: ### measure one build, and update the figures and charts of the benchmarks page
	@CARGO="$(CARGO)" bench/report

bench-engine: ### compare the storage engine with RocksDB and fjall (ONLY= SCALE= ROUNDS= REPORT=)
	@CARGO="$(CARGO)" bench/engine/run --keys $(KEYS) --report "$(REPORT)"

bench-scale: ### measure reads, writes, memory and restarts of a large node (KEYS=10000000 NODES=1)
	@test -n "$(HOLDFAST_BINARY)" || $(PROGRAMS)
	@"$(or $(HOLDFAST_BINARY),$(BIN)/holdfast)" bench scale --keys $(KEYS) --seconds $(SECONDS) \
		$(if $(NODES),--nodes $(NODES)) $(if $(CACHE),--cache-bytes $(CACHE))

bench-profile: ### profile puts and measure the cost of a log entry (SECONDS=10 ROUNDS=3)
	@CARGO="$(CARGO)" bench/profile/run $(SECONDS) $(or $(ROUNDS),3)
	@echo
	@CARGO="$(CARGO)" bench/profile/counts $(SECONDS)

bench-plan: ### time the placement of 2,000 ranges on 50 nodes
	@$(CARGO) bench --profile dist --quiet -p holdfast-placement --bench plan
