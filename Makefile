# verify changes no tracked file; fix may. Everything else is cargo.
.PHONY: help verify fmt lint lint-python clippy test doc deny fix tools dist api-check ui-lint ui-test ui-vendor bench dashboard-peers first-requests shape-peers rule-spread rule-peers scrape-peers alertmanager-peers cluster-cost idle-cost history-cost churn-cost storage-cost tenant-cost catalog-cost archive-cost pipeline-cost buckets memory simulate fuzz chaos chaos-short upgrade

help: ## this list
	@awk -F':.*## ' '/^[a-z-]+:.*## / {printf "  make %-12s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

SHELL := bash
# Put before a command, it prints the time of the stage.
timed = TIMEFORMAT='$@: %0R s'; time

tidy: fmt ## format, layers, sizes, links and anchors: after a change to docs or comments
	$(timed) cargo test --locked --quiet --test tidy

check: tidy ## tidy, Clippy, unit, PromQL and API tests, three seeds: before a commit
	$(timed) cargo test --locked --no-run --lib --test promql --test api_http --test simulate
	$(MAKE) --no-print-directory --jobs=3 --output-sync=target check-api check-tests check-rest

.PHONY: tidy check check-api check-tests check-rest quick
check-api: # mostly waits
	$(timed) cargo test --locked --quiet --test api_http -- --include-ignored

check-tests:
	$(timed) cargo test --locked --quiet --lib --test promql

check-rest:
	$(timed) cargo test --locked --quiet --test simulate three_seeds
	$(timed) nice cargo clippy --locked --lib --profile test -- -D warnings

quick: ## an incremental optimised build for trials and profiles: target/release/metrolith
	cargo build --locked --release $(foreach setting,incremental=true codegen-units=8192 strip=false,\
	  --config profile.release.package.metrolith.$(setting))

# As in CI. Cargo keeps what the wrapper builds apart, so the next `make check` is still incremental.
verify: export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/scripts/rustc.sh
verify: export CARGO_INCREMENTAL := 0
verify: fmt deny test-build ## all checks, on an optimised library: before a change lands
	$(MAKE) --no-print-directory --jobs=4 --keep-going --output-sync=target all-tests background-checks
	@# The twin compares the times of pages, so it has the machine to itself.
	$(MAKE) --no-print-directory twin-short

# Tests of real nodes mostly wait, while the compiler and simulated clusters only compute: they run side by side.
.PHONY: background-checks chaos-then-manual seeds-then-ui test-build simulations ui-run chaos-run
background-checks: chaos-then-manual seeds-then-ui lint

# Both start clusters, which would starve each other.
chaos-then-manual: chaos-run
	$(MAKE) --no-print-directory manual

# The seeds have the lowest priority, so their end shows that there is room for a browser.
seeds-then-ui: simulations
	$(MAKE) --no-print-directory ui-run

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
	  $(venv)/ruff check --no-cache scripts tests examples && $(venv)/mypy --strict --cache-dir target/mypy scripts tests/manual tests/guest; \
	else echo "lint-python: skipped, run make tools"; fi

clippy:
	@# scripts/rustc.sh lints every target that it compiles, and the tests have compiled all but the benches.
	$(if $(RUSTC_WORKSPACE_WRAPPER),cargo build --locked --bench '*',cargo clippy --all-targets --features chaos --locked -- -D warnings)
	@# Again as releases are built: without the feature testkit, which the tests turn on.
	cargo clippy --locked -- -D warnings

test: ## unit, end-to-end and documentation tests, three seeds of the simulated cluster among them
	$(timed) nice -n 5 cargo test --locked --no-fail-fast

.PHONY: test-long all-tests
test-long: ## the tests that take 20 s or more: series of faults on real nodes, all real scrapes
	$(timed) nice -n 5 cargo test --locked --no-fail-fast --test api_http --test e2e --test project --test life -- --ignored --skip fuzz_corpus

all-tests:
	$(MAKE) --no-print-directory --jobs=1 --keep-going test test-long

test-build:
	$(timed) cargo test --locked --no-run --features chaos
	cargo test --locked --no-run --features chaos --example chaos

simulations: ## scripted faults, planted bugs, 40 seeds and those that once failed
	@# Simulated time is immune to a low priority, and seeds fill any idle core, so all other work goes first.
	$(timed) METROLITH_SEEDS=40 nice -n 19 cargo test --locked --test simulate -- --ignored

.PHONY: book manual
book: export PATH := $(or $(METROLITH_TOOLS),$(CURDIR)/target/tools)/mdbook/bin:$(PATH)
book: ## the manual as a website with navigation and search: target/book/index.html
	python3 scripts/book.py

manual: ## the tutorial and the guides, run as printed on an existing target/debug/metrolith: PAGES, METROLITH_BIN
	python3 tests/manual/test_run.py
	$(timed) python3 tests/manual/run.py $(PAGES)

.PHONY: guest
guest: ## the package, the image and the chart in a virtual machine: SCENARIOS, METROLITH_BIN, METROLITH_OLD_BIN
	$(if $(METROLITH_BIN),,cargo build --release --locked)
	PYTHONPATH=tests/manual python3 tests/guest/scenarios.py $(SCENARIOS)

doc:
	RUSTDOCFLAGS="-D warnings -A rustdoc::private_intra_doc_links" cargo doc --locked --features testkit,chaos --lib --examples --no-deps --document-private-items --quiet

deny advisories: export PATH := $(PATH):$(CURDIR)/target/tools/deny/bin
deny: # licences, sources and banned crates
	@if command -v cargo-deny >/dev/null || [ "$$CI" = true ]; then \
	  cargo fetch --locked --quiet && cargo-deny --offline --log-level error check licenses bans sources; \
	else echo "deny: skipped, run make tools"; fi

.PHONY: advisories
advisories: ## known vulnerabilities of the crates and of the web UI's packages; needs the network
	cargo-deny --locked check advisories
	cd ui && npm audit --package-lock-only

buckets: ## a node against real object stores, with throttling and lost answers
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

dist: ## the release archive and its checksum, in target/archives; METROLITH_BIN packages a given binary
	./scripts/dist.sh

api-check: ## requests that schemathesis generates from the OpenAPI document, against a node: EXAMPLES, METROLITH_BIN
	./scripts/api_check.sh

ui-lint: ## types of the web UI, and whether ui/vendor matches the lock file
	@./scripts/ui.sh lint

ui-test: test-build ui-run ## unit and browser tests of the web UI

ui-run:
	@$(timed) ./scripts/ui.sh test

ui-vendor: ## bundle the libraries of the web UI into ui/vendor
	@./scripts/ui.sh vendor

bench: ## criterion benches
	cargo bench --bench '*'

dashboard-peers: ## queries, writes and memory on real scrapes, beside VictoriaMetrics and Prometheus: PARTS, QUERIES, SCALE, METROLITH
	./scripts/peers.sh dashboard_peers

first-requests: ## the same queries after a restart, and from a distant bucket: STAGES, SCALE, METROLITH
	./scripts/peers.sh first_requests

shape-peers: ## twelve shapes of queries over a million series, beside VictoriaMetrics: SERIES, QUERIES, HOLD, METROLITH_BIN
	./scripts/peers.sh shape_peers

rule-spread: ## the Kubernetes mixin over a million series, on one node and on six: SERIES, NODES, HOLD, METROLITH_BIN
	./scripts/peers.sh rule_spread

rule-peers: ## CPU time of rules, compared with Prometheus
	./scripts/peers.sh rule_peers

scrape-peers: ## CPU time and memory of scraping, beside both servers; OTLP compared with remote write
	./scripts/peers.sh scrape_peers

alertmanager-peers: ## CPU time and memory of 100,000 alerts and 10,000 silences, beside upstream's Alertmanager
	./scripts/peers.sh alertmanager_peers

.PHONY: capacity cluster-scale
capacity: ## a node with three million series and a cluster with one, through a flush and a compaction: PARTS, SERIES
	./scripts/peers.sh capacity

cluster-scale: ## messages, entries and fsyncs per node in simulated clusters of 10, 30 and 100 nodes
	METROLITH_SIM_NODES="10 30 100" cargo test --locked --release --test simulate -- --ignored scale_tests --nocapture

cluster-cost: ## CPU time of three nodes compared with one, for the same writes and queries
	./scripts/peers.sh cluster_cost

idle-cost: ## CPU time of a cluster with a thousand quiesced shards, and the latency of the first write
	./scripts/peers.sh idle_cost

history-cost: ## queries over a generated year, with and without rollups
	PEERS=$${PEERS-} ./scripts/peers.sh history_cost

churn-cost: ## queries and compaction over a million series of churning pods, beside VictoriaMetrics: ROWS, SERIES, KEEP
	PEERS=$${PEERS-victoria-metrics} ./scripts/peers.sh churn_cost

storage-cost: ## bytes per sample of real scrapes over four weeks, compared with VictoriaMetrics
	./scripts/peers.sh storage_cost

tenant-cost: ## the flush and the memory of 2,000 small tenants
	./scripts/peers.sh tenant_cost

catalog-cost: ## the takeover of a bucket with 100,000 blocks, and the memory of their catalog
	./scripts/peers.sh catalog_cost

archive-cost: ## CPU time and bucket requests of the archive, beside those of the writes
	./scripts/peers.sh archive_cost

pipeline-cost: ## CPU time of relabelling and of sending, beside vmagent: SCALE, INTERVALS
	./scripts/peers.sh pipeline_cost

memory: ## resident memory of a node: idle, loaded, after its series were replaced, flushed
	./scripts/memory.sh

.PHONY: overload
overload: ## nodes of 256 and 512 MiB with ten times too much of each input: LIMITS, INPUTS, METROLITH
	./scripts/peers.sh overload

simulate: ## SEEDS seeds (default 1000) of the simulated cluster, 60 s of faults each, from FIRST (default 1)
	METROLITH_SEEDS=$(or $(SEEDS),1000) METROLITH_FIRST_SEED=$(or $(FIRST),1) METROLITH_SIM_SECONDS=60 \
	cargo test --locked --release --test simulate -- --ignored --exact invariants_hold_for_every_seed --nocapture

.PHONY: life
life: ## STEPS steps (default 20000) of clusters' lives against a model, from seed FIRST (default 1); or one SCRIPT
	$(if $(SCRIPT),METROLITH_LIFE='$(SCRIPT)',METROLITH_LIFE_STEPS=$(or $(STEPS),20000) METROLITH_FIRST_SEED=$(or $(FIRST),1)) \
	cargo test --locked --release --test life -- --exact $(if $(SCRIPT),one_life,many_lives) --nocapture

.PHONY: arm
arm: ## the tests of chunks, blocks and PromQL for arm64, under qemu-user: TESTS, RUST_SRC, OPT_LEVEL
	./scripts/arm.sh $(TESTS)

fuzz: ## every fuzz target for SECONDS (default 60)
	./scripts/fuzz.sh $(or $(SECONDS),60)

chaos: ## real nodes and faults: PROFILE (long: an hour; short, alerts, alertmanager, rules, scrape, paging, health, kill-leader, kill-all, elastic), SEED, ROUND_TRIP_MS, METROLITH_BIN
	./scripts/chaos.sh $(or $(PROFILE),long) $(or $(SEED),1)

.PHONY: twin twin-short twin-swap
twin: twin-swap ## the swap, then an ordinary day in 20 minutes, on one node and on three, compared with Prometheus and Alertmanager: SEED, ROUND_TRIP_MS, METROLITH_BIN
	./scripts/chaos.sh twin $(or $(SEED),1)

twin-swap: ## a Prometheus with history and firing alerts is replaced, beside one that restarts, in three minutes: METROLITH_BIN
	ROUND_TRIP_MS=0 ./scripts/chaos.sh swap $(or $(SEED),1)

twin-short: # the same day in four minutes, on the binaries of `make test-build`
	$(timed) METROLITH_BIN=$(or $(METROLITH_BIN),target/debug/metrolith) CHAOS_BIN=target/debug/examples/chaos ./scripts/chaos.sh twin-short $(or $(SEED),1)

upgrade: ## a cluster of revision FROM, upgraded node by node under load: nothing fails or is lost for clients behind a balancer that follows /-/ready; SEED, METROLITH_OLD_BIN, METROLITH_BIN
	./scripts/upgrade.sh "$(FROM)" $(or $(SEED),1)
