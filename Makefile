# `make help` prints each "##@" heading, and each target that has a "##" comment.
CARGO  ?= cargo
SECONDS ?= 60
SEED   ?= 1

# The end-to-end targets build with these flags, so the tree is compiled once. injected-faults adds
# hooks that only the examples `faulty` and `mortal` can turn on; a release build refuses it.
export TEST_BUILD = --locked --profile e2e --workspace --features sluice-gateway/injected-faults

.DEFAULT_GOAL := help
.PHONY: help run demo rollout build unoptimized test test-e2e test-unit test-long test-observe test-control test-node test-cluster test-kubeadm test-tikv test-build verify verify-deps verify-scripts verify-fmt verify-lint verify-docs verify-tidy verify-macos fix-fmt bench fuzz parts conformance robustness faults soak soak-heap audit dist reproduce release-check

help:
	@awk -F':.*## ' '/^##@/{print substr($$0, 5)} /^[a-z0-9-]+:.*## /{printf "  make %-13s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

# The commit for `sluice version`: empty without git, and never that of a surrounding repository.
REVISION = $(shell git --git-dir=.git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null)
build bench faults soak soak-heap conformance: export SLUICE_REVISION ?= $(REVISION)

##@ Every day

# Optimization takes most of a build's time, and a first look does not need it. Naming a test turns
# on the dependencies' features for tests, so that `make test` reuses this build.
UNOPTIMIZED = $(or $(CARGO_TARGET_DIR),target)/debug/sluice
QUICK_BUILD = SLUICE_BUILD_UNOPTIMIZED=1 SLUICE_REVISION=$(or $(SLUICE_REVISION),$(REVISION)) CARGO_INCREMENTAL=$(or $(CARGO_INCREMENTAL),0)
unoptimized:
	$(QUICK_BUILD) $(CARGO) build --locked --bin sluice --test memory

run: unoptimized ## the gateway in front of three embedded API servers: prints the dashboard's address and the next step
	"$(UNOPTIMIZED)" run --dev --apiservers 3 $(ARGS)

demo: $(if $(SLUICE),,unoptimized) ## a real control plane behind the gateway, with a misbehaving client; SLUICE= to use a built binary (needs Go)
	@SLUICE="$(or $(SLUICE),$(UNOPTIMIZED))" e2e/demo.sh

build: ## the release binary, target/release/sluice; FEATURES=tikv adds TiKV; PGO=1 trains a faster one, target/pgo/sluice
	$(if $(filter 1,$(PGO)),CARGO="$(CARGO)" e2e/bench/pgo.sh,$(CARGO) build --locked --release --bin sluice) $(if $(FEATURES),--features sluice-gateway/$(FEATURES))

# With PROFILE=e2e, the same tests use the build and the runner of test-e2e.
test: ## the tests that need only Rust and curl, and the README's walk; ARGS= to filter
	$(if $(filter e2e,$(PROFILE)),e2e/test.sh unit,$(QUICK_BUILD) CARGO=$(CARGO) e2e/cargo-test.sh) $(ARGS)

test-unit: test

test-e2e: ## the other tests, against real Kubernetes programs; ARGS= to filter (needs Go)
	e2e/test.sh e2e $(ARGS)

verify: verify-fmt verify-scripts verify-deps verify-lint verify-docs verify-tidy ## format, lints, docs, dependency and layout rules

verify-fmt:
	$(CARGO) fmt --all --check

verify-scripts:
	.ci/lint.sh
	python3 -B -m doctest e2e/bench/fleet/capacity_search.py
	cd e2e/bench/fleet && python3 -B -m unittest --buffer capacity_test
	cd e2e/bench/storms && python3 -B -m unittest verdicts_test
	cd e2e/bench && python3 -B -m unittest harness.comparison_test
	if e2e/parts/has-go.sh >/dev/null; then cd e2e/bench/load && CGO_ENABLED=0 go test -trimpath -gcflags=all=-dwarf=false ./workloads ./read-load; fi

verify-deps:
	"$$(.ci/tool.sh cargo-deny)" --locked check --config .ci/deny.toml bans licenses
	"$$(.ci/tool.sh cargo-deny)" --locked check --config .ci/deny-all-features.toml bans sources

verify-lint:
	$(CARGO) clippy --locked --workspace --all-targets -- -D warnings

verify-docs:
	RUSTDOCFLAGS="-D warnings" $(CARGO) doc --locked --workspace --no-deps --document-private-items --keep-going

verify-tidy:
	$(CARGO) test $(TEST_BUILD) --test tidy

fix-fmt: ## format the tree
	$(CARGO) fmt --all

parts: ## build or find the real parts the suites run against
	e2e/parts/build.sh kube-apiserver kubectl kubectl-convert kube-controller-manager kube-scheduler kwok etcd etcdctl etcdutl loop protobuf informer herd nodelet robustness

##@ Longer suites

test-long: ## the tests of `make test test-e2e` at full size, ARGS= to filter
	e2e/parts/build.sh benchmark otelcol
	SLUICE_LONG=1 e2e/test.sh all $(ARGS)

test-observe: test-build ## the ordinary day with the site of `init --observe` (needs Go and helm)
	$(CARGO) test $(TEST_BUILD) --test gateway an_observing_gateway_responds_to_nothing_itself -- --ignored --nocapture

test-control: test-build ## the ordinary day without the gateway, which checks its expectations (needs Go and helm)
	$(CARGO) test $(TEST_BUILD) --test gateway control_run_without_the_gateway -- --ignored --nocapture

test-node: dist ## the image, chart and archive on an emulated node, NAME= to choose (needs root, qemu and Go)
	e2e/node/run.sh $(NAME)

test-cluster: $(if $(SLUICE),,build) ## traffic, a drain and the fence on two emulated nodes, NAME= to choose (needs root, qemu and Go)
	SLUICE="$(or $(SLUICE),target/release/sluice)" e2e/node/run-cluster.sh $(NAME)

test-kubeadm: dist ## the manual's swap, a join, an upgrade and a reboot on an emulated cluster of `kubeadm init` (needs root, qemu and Go)
	e2e/node/run-kubeadm.sh

# The TiKV client brings a second network stack, which the other targets need not compile.
test-tikv: TEST_BUILD := $(TEST_BUILD),sluice-gateway/tikv,sluice-e2e/tikv
test-tikv: ## lint and test the build with FEATURES=tikv (needs Go)
	e2e/parts/build.sh tikv-standin
	$(CARGO) clippy $(TEST_BUILD) --all-targets -- -D warnings
	e2e/test.sh tikv $(ARGS)

# Only linking needs Apple's SDK, so `true` stands in for the C compiler and the archiver.
verify-macos: ## type-check what `make run` builds for macOS, from Linux (needs micromamba)
	rustc=$$(.ci/tool.sh rustc-macos) && RUSTC=$$rustc RUSTFLAGS="-D warnings" CC_aarch64_apple_darwin=true AR_aarch64_apple_darwin=true \
		$(CARGO) check --locked --keep-going --target aarch64-apple-darwin --bin sluice --test memory

test-build:
	$(CARGO) test $(TEST_BUILD) --no-run

bench: ## measure beside peers in one run, PART= to choose (needs Go, nginx or haproxy, python3)
	e2e/bench/run.sh $(PART)

fuzz: ## random inputs for SECONDS= against the parsers, from SEED=, then as long with coverage feedback (needs a C++ compiler and python3)
	SLUICE_FUZZ_SECONDS=$(SECONDS) SLUICE_FUZZ_SEED=$(SEED) $(CARGO) test $(TEST_BUILD) --test fuzz -- --nocapture
	e2e/fuzz/guided.py run --seconds $(SECONDS) --seed $(SEED)

conformance: ## others' suites against the store and through the gateway, PART= to choose (needs Go, hours)
	e2e/conformance/run.sh $(PART)

robustness: test-build ## the store under kills and failing disks for SECONDS=, judged by its histories, from SEED=; and a rolling upgrade from the last release, SLUICE_RELEASED= to use a built binary
	SLUICE_ROBUSTNESS_SECONDS=$(SECONDS) SLUICE_ROBUSTNESS_SEED=$(SEED) $(CARGO) test $(TEST_BUILD) --test robustness -- --include-ignored --nocapture --test-threads=1
	released=$$(CARGO=$(CARGO) e2e/released.sh e2eb85b1) && SLUICE_RELEASED=$$released SLUICE_ROBUSTNESS_SECONDS=$(SECONDS) SLUICE_ROBUSTNESS_SEED=$(SEED) e2e/test.sh replicas

faults: ## the faults of a gateway at full length, with limits on time and memory, NAME= to choose (flapping), SLUICE= to use a release binary; needs a machine of its own
	$(if $(SLUICE),,$(CARGO) build --locked --release --bin sluice)
	binary=$$(realpath -e "$(or $(SLUICE),target/release/sluice)") && SLUICE=$$binary SLUICE_LONG=1 SLUICE_FAULTS_FULL=1 e2e/test.sh faults $(NAME)

soak: ## an hour of churn and faults for each of two seeds, judged by etcd's history; ARGS="--seeds 3", SLUICE= to use a built binary (needs Go, haproxy, python3)
	$(if $(SLUICE),,$(CARGO) build --locked --release --bin sluice)
	SLUICE="$(or $(SLUICE),target/release/sluice)" e2e/bench/soak/soak.py $(ARGS)

# Unlike GNU ld, lld would also wrap the calls within mimalloc, and count them twice.
soak-heap: ## the soak with a build that counts its live heap, to tell a leak from the allocator's reserves
	$(CARGO) rustc --locked --release --target-dir target/live-heap -p sluice-gateway --bin sluice -- \
		-Clink-arg=e2e/bench/soak/live-heap.c -Clink-arg=-lc -Clink-arg=-fuse-ld=bfd \
		-Clink-arg=-Wl,--undefined=mi_usable_size \
		$$(sed -n 's/^WRAP_[A-Z]*(\([a-z_]*\).*/-Clink-arg=-Wl,--wrap=\1/p' e2e/bench/soak/live-heap.c)
	SLUICE=target/live-heap/release/sluice e2e/bench/soak/soak.py $(ARGS)

rollout: test-build ## move the kubernetes Service to the gateways and back, in each IP family (needs network namespaces)
	$(CARGO) test $(TEST_BUILD) --test gateway the_service_moves_to_the_gateways_and_back -- --test-threads=1 --ignored --nocapture

##@ Releases

audit: ## the dependencies against RustSec's advisories (fetches them, or ADVISORIES= a copy)
	e2e/supply.sh audit

dist: ## HEAD's binary, archive, image and chart, with bill of materials and digests, in target/dist; SLUICE= to pack a built binary
	e2e/supply.sh dist

reproduce: ## build HEAD again elsewhere, and compare with target/dist
	e2e/supply.sh reproduce

release-check: ## every suite that `make verify test test-e2e` leaves out, PART= to choose (needs root, many hours)
	e2e/release-check.sh $(PART)
