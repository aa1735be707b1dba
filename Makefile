# verify changes no tracked file; fix may. Everything else is cargo.
.PHONY: help verify fmt lint lint-python clippy test doc deny fix tools dist api-check ui-lint ui-test ui-vendor bench peers buckets simulate fuzz chaos chaos-short upgrade old-cluster

# Prints a heading, and the text after `##` of each target. The help must fit 24 lines of 100 columns.
group = echo '$(1)'; for target in $(2); do \
  printf '  make %-10s %s\n' $$target "$$(sed -n "s/^$$target:.*\#\# //p" Makefile)"; done

help:
	@$(call group,Check,tidy check test verify fix)
	@$(call group,Build,tools quick book dist package)
	@$(call group,Test for longer,test-long simulate life chaos twin upgrade fuzz)
	@$(call group,Measure,bench peers)
	@echo 'Other targets and further settings: docs/internals/testing.md#make-targets'

SHELL := bash
# Put before a command, it prints the elapsed, user and system time of the stage.
timed = TIMEFORMAT='$@: %0R s, CPU %0U + %0S s'; time

tidy: fmt ## format, layers, sizes, links and anchors: after a change to docs or comments
	$(timed) cargo test --locked --quiet --test tidy

# Cargo's options for the crates that differ from the revision BASE, and for those and their dependants.
BASE ?= HEAD
changed = $(shell scripts/changed.py crates $(BASE))
dependants = $(shell scripts/changed.py dependants $(BASE))
suites = $(shell scripts/changed.py suites $(BASE))
# The members without a library. With them, any choice of crates has the features of `cargo test`, and shares its build.
members := $(addprefix -p metrolith-,simulate benches chaos tidy)
check_tests = cargo test --locked $(members) -p metrolith $(dependants)

check: ## tidy, Clippy and the tests that changes since BASE (HEAD) can affect
	@# The lower crates compile one after another, which leaves a core to rustfmt.
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target check-build tidy
	@$(MAKE) --no-print-directory --jobs=2 --output-sync=target check-api check-clippy
	@echo 'check: passed the unit tests of $(sort metrolith $(filter-out -p,$(dependants))); suites: $(or $(suites),none)'

.PHONY: tidy check check-build check-api check-tests check-clippy quick package
check-build:
	@$(timed) $(check_tests) --no-run --lib $(addprefix --test ,$(suites))

check-api: # its tests wait for half of their time
	@$(if $(filter api_http,$(suites)),$(timed) cargo test --locked --quiet --test api_http -- --test-threads=12)

check-tests:
	@$(timed) $(check_tests) --quiet --lib $(addprefix --test ,$(filter-out api_http,$(suites)))

# It locks the target directory, which would keep the tests from starting.
check-clippy: check-tests
	@$(if $(changed),$(timed) nice cargo clippy --locked $(members) $(changed) --lib --profile test -- -D warnings)

crates := metrolith $(patsubst src/%/Cargo.toml,metrolith-%,$(wildcard src/*/Cargo.toml))
quick: ## an incremental optimised build for trials and profiles: target/release/metrolith
	cargo build --locked --release $(foreach crate,$(crates),$(foreach setting,incremental=true codegen-units=8192 strip=false,\
	  --config profile.release.package.$(crate).$(setting)))

package: ## build the source packages, and install from them outside the checkout: ROOT
	./scripts/package.sh $(if $(ROOT),--root $(abspath $(ROOT)))

# As in CI. Cargo keeps what the wrapper builds apart, so the next `make check` is still incremental.
verify: export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/scripts/rustc.py
verify: export CARGO_INCREMENTAL := 0
verify: fmt deny test-build ## all checks, on optimised libraries: before a change lands
	$(MAKE) --no-print-directory --jobs=4 --keep-going --output-sync=target all-tests background-checks
	@# The twin compares the times of pages, so it has the machine to itself.
	$(MAKE) --no-print-directory twin-short

# Tests of real nodes mostly wait, while the compiler and simulated clusters only compute: they run side by side.
.PHONY: background-checks chaos-then-manual test-build simulations ui-run chaos-run
background-checks: chaos-then-manual simulations lint

# All three start clusters, which would starve each other.
chaos-then-manual: chaos-run
	$(MAKE) --no-print-directory --jobs=1 --keep-going manual ui-run

fmt:
	$(timed) cargo fmt --all --check

lint:
	@# cargo locks the target directory while it compiles: let the tests, which are already built, start first.
	@sleep 15
	$(timed) nice -n 13 $(MAKE) --no-print-directory --jobs=1 clippy doc lint-python ui-lint lint-book

.PHONY: lint-book
lint-book:
	@if [ -d target/tools/mdbook ] || [ "$$CI" = true ]; then $(MAKE) --no-print-directory book; \
	else echo "book: skipped, run make tools"; fi

venv := target/tools/venv/bin
lint-python:
	@if [ -x $(venv)/mypy ] || [ "$$CI" = true ]; then \
	  $(venv)/ruff check --no-cache scripts benches/peers tests examples && $(venv)/mypy --strict --cache-dir target/mypy scripts benches/peers tests/manual tests/guest tests/rollout; \
	else echo "lint-python: skipped, run make tools"; fi

clippy:
	@# scripts/rustc.py lints every target that it compiles, and the tests have compiled all but the benches.
	$(if $(RUSTC_WORKSPACE_WRAPPER),cargo build --locked --bench '*',cargo clippy --all-targets --features chaos --locked -- -D warnings)
	@# Again as releases are built: without the feature testkit, which the tests turn on.
	cargo clippy --locked -- -D warnings

test: ## unit and end-to-end tests, and three seeds of the simulator
	$(timed) nice -n 5 cargo test --locked --no-fail-fast

.PHONY: test-long all-tests
test-long: ## the tests that take 20 s or more: faults on real nodes, all real scrapes
	$(timed) nice -n 5 cargo test --locked --no-fail-fast --test api_http --test e2e --test project --test life -- --ignored --skip fuzz_corpus --skip released::

all-tests:
	$(MAKE) --no-print-directory --jobs=1 --keep-going test test-long

test-build:
	$(timed) cargo test --locked --no-run --features chaos
	cargo test --locked --no-run --features chaos --example chaos

simulations: # scripted faults, planted bugs, the seeds that once failed, and 40 others: SEEDS
	@# Simulated time is immune to a low priority, and seeds fill any idle core, so all other work goes first.
	$(timed) METROLITH_SEEDS=$(or $(SEEDS),40) nice -n 19 cargo test --locked --test simulate -- --ignored

.PHONY: book manual
book: export PATH := $(or $(METROLITH_TOOLS),$(CURDIR)/target/tools)/mdbook/bin:$(PATH)
book: ## the manual as a website with navigation and search: target/book/index.html
	python3 scripts/book.py

manual: # the tutorial and the guides, run as printed on an existing target/debug/metrolith: PAGES, METROLITH_BIN
	python3 tests/manual/test_run.py
	$(timed) python3 tests/manual/run.py $(PAGES)

.PHONY: guest
guest: # the package, the image and the chart in a virtual machine: SCENARIOS, METROLITH_BIN, METROLITH_OLD_BIN
	$(if $(METROLITH_BIN),,cargo build --release --locked)
	PYTHONPATH=tests/manual python3 tests/guest/scenarios.py $(SCENARIOS)

.PHONY: rollout
rollout: # rollouts under load with Kubernetes' controllers, on an existing target/debug/metrolith: SCENARIOS, METROLITH_BIN
	PYTHONPATH=tests/manual:tests/guest python3 tests/rollout/rollouts.py $(SCENARIOS)

doc:
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --locked --features testkit,chaos --lib --examples --no-deps --document-private-items --quiet

deny advisories: export PATH := $(PATH):$(CURDIR)/target/tools/deny/bin
deny: # licences, sources and banned crates
	@if command -v cargo-deny >/dev/null || [ "$$CI" = true ]; then \
	  cargo fetch --locked --quiet && cargo-deny --offline --log-level error check licenses bans sources; \
	else echo "deny: skipped, run make tools"; fi

.PHONY: advisories
advisories: # known vulnerabilities of the crates and of the web UI's packages; needs the network
	cargo-deny --locked check advisories
	cd ui && npm audit --package-lock-only

buckets: # a node against real object stores, with throttling and lost answers
	cargo build --release --locked
	python3 scripts/buckets.py

chaos-short: test-build chaos-run # a few minutes of faults on the debug build

chaos-run:
	cargo test --locked --quiet --features chaos --example chaos
	$(timed) METROLITH_BIN=target/debug/metrolith CHAOS_BIN=target/debug/examples/chaos ./scripts/chaos.sh short
	$(timed) METROLITH_BIN=target/debug/metrolith CHAOS_BIN=target/debug/examples/chaos ./scripts/chaos.sh alerts-short

fix: ## format, apply clippy's suggestions, regenerate docs/configuration.md
	cargo clippy --fix --allow-dirty --allow-staged --all-targets --features chaos
	cargo fmt --all
	cargo run --quiet --features testkit -- config docs > target/configuration.md && mv target/configuration.md docs/configuration.md

tools: ## fetch the programs that the end-to-end tests need, into target/tools
	./scripts/tools.sh

dist: ## the release archive and its checksum, in target/archives
	./scripts/dist.sh

api-check: # requests that schemathesis generates from the OpenAPI document, against a node: EXAMPLES, METROLITH_BIN
	./scripts/api_check.sh

ui-lint: # types of the web UI, and whether ui/vendor matches the lock file
	@./scripts/ui.sh lint

ui-test: test-build ui-run # unit and browser tests of the web UI

ui-run:
	@$(timed) ./scripts/ui.sh test

ui-vendor: # bundle the libraries of the web UI into ui/vendor
	@./scripts/ui.sh vendor

bench: ## the criterion benchmarks of single modules
	cargo bench --bench '*'

peers: ## the benchmark NAME on real nodes, beside other servers; without NAME, their list
	@./benches/peers/peers.sh $(NAME)

.PHONY: cluster-scale
cluster-scale: # messages, entries and fsyncs per node in simulated clusters of 10, 30 and 100 nodes
	METROLITH_SIM_NODES="10 30 100" cargo test --locked --release --test simulate -- --ignored scale_tests --nocapture

simulate: ## the simulated cluster, with 60 s of faults for each seed: SEEDS, FIRST
	METROLITH_SEEDS=$(or $(SEEDS),1000) METROLITH_FIRST_SEED=$(or $(FIRST),1) METROLITH_SIM_SECONDS=60 \
	cargo test --locked --release --test simulate -- --ignored --exact invariants_hold_for_every_seed --nocapture

.PHONY: life
life: ## clusters' lives against a model: STEPS, FIRST, or one SCRIPT
	$(if $(SCRIPT),METROLITH_LIFE='$(SCRIPT)',METROLITH_LIFE_STEPS=$(or $(STEPS),20000) METROLITH_FIRST_SEED=$(or $(FIRST),1)) \
	cargo test --locked --release --test life -- --exact $(if $(SCRIPT),one_life,many_lives) --nocapture

.PHONY: arm
arm: # the tests of chunks, blocks and PromQL for arm64, under qemu-user: TESTS, RUST_SRC
	./scripts/arm.sh $(TESTS)

fuzz: ## every fuzz target for SECONDS (default 60)
	./scripts/fuzz.sh $(or $(SECONDS),60)

chaos: ## real nodes and faults, by default for an hour: PROFILE, SEED
	./scripts/chaos.sh $(or $(PROFILE),long) $(or $(SEED),1)

.PHONY: twin twin-short twin-swap twin-senders twin-hard-day twin-pair
twin: twin-swap twin-senders twin-hard-day twin-pair ## an ordinary day in 20 minutes, compared with Prometheus and Alertmanager
	./scripts/chaos.sh twin $(or $(SEED),1)

twin-swap: # a Prometheus with history and firing alerts is replaced, beside one that restarts, in three minutes: METROLITH_BIN
	ROUND_TRIP_MS=0 ./scripts/chaos.sh swap $(or $(SEED),1)

twin-senders: # rules over a Prometheus pair, vmagent and an OTLP SDK whose links fail, in eight minutes: METROLITH_BIN
	$(if $(METROLITH_BIN),,$(MAKE) --no-print-directory quick)
	$(venv)/python tests/twin/senders.py

twin-hard-day: # pages while machines, disks, links and servers fail, beside a Prometheus pair, in twelve minutes: METROLITH_BIN
	$(if $(METROLITH_BIN),,$(MAKE) --no-print-directory quick)
	$(venv)/python tests/twin/hard_day.py

twin-pair: # queries and rules over a Prometheus pair whose replicas fail in turn, in eight minutes: SEED, METROLITH_BIN
	$(if $(METROLITH_BIN),,$(MAKE) --no-print-directory quick)
	$(venv)/python tests/twin/pair.py

twin-short: # the same day in four minutes, on the binaries of `make test-build`
	$(timed) METROLITH_BIN=$(or $(METROLITH_BIN),target/debug/metrolith) CHAOS_BIN=target/debug/examples/chaos ./scripts/chaos.sh twin-short $(or $(SEED),1)

upgrade: ## a cluster of revision FROM, upgraded node by node under load
	./scripts/upgrade.sh "$(FROM)" $(or $(SEED),1)

old-cluster: ## nodes of revision FROM are kept apart from today's; RECORD=yes keeps a stopped cluster of it instead
	old=$$(./scripts/old-binary.sh "$(FROM)") && METROLITH_OLD_BIN=$$old METROLITH_OLD_REVISION=$(FROM) \
	  cargo test --locked --test e2e -- --ignored released::$(if $(RECORD),record,old_binary)
