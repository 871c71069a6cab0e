# The commands of the README, and the checks behind them. Each target installs what it needs.
#
#   make demo     bootstrap a cluster of three servers on loopback, kill its leader, bring it back, and leave it running
#   make run      build, and start one server on loopback with its data under ./demo
#   make check    after an edit: format, clippy, tidy, unit tests and a short simulation
#   make test     install what the tests need, and run all three tiers; needs root or sudo
#
# To run one tier, use `cargo test`, `make test-servers` or, as root, `make test-system`.

.POSIX:
PROFILE =
ARCH =
.PHONY: demo run check test test-servers test-system test-k3s test-memory test-robustness test-arm64 deb repository release image test-install test-image test-board fmt lint audit bench bench-programs bench-address bench-idle bench-sd bench-k3s bench-shared bench-bulk bench-volumes build setup test-harness transcripts sim sim-mutants cuts clean-demo

# These two use the unoptimised build, which `cargo test` shares. RELEASE=1 builds the optimised one.
demo:
	@.ci/setup build
	@RELEASE=$(RELEASE) .ci/demo-cluster

run:
	@.ci/setup build
	@RELEASE=$(RELEASE) .ci/demo

check:
	@.ci/setup check
	@.ci/test check

test:
	@.ci/setup packages
	@.ci/test

setup:
	@.ci/setup

build:
	cargo build --release

# The process tier: real servers on loopback, abuse, and the comparison with real etcd. Needs no root.
test-servers:
	@.ci/setup servers
	@.ci/test servers

# The system tier: hosts with their own systemd, mounts, network namespaces and the image. Needs root.
test-system: setup
	@.ci/test system

# Runs failures and maintenance on a real K3s with pods; see docs/reference/tested.md. Needs root, 12 GB of memory, and an estimated eight hours.
#   make test-k3s                          downloads K3s with its add-ons' images; K3S=/path/to/k3s uses that binary
#   make test-k3s QUICK=1                  the ten most valuable events
#   make test-k3s ONLY=reboot,dead-worker  only these events
#   make test-k3s PART=2/3                 the share of the second of three machines
#   make test-k3s RESUME=1                 continues an interrupted or failed run; repeat its other variables
#   make test-k3s IMAGES=DIRECTORY         image archives, such as K3s' air-gap images: adds CoreDNS and local-path
#   make test-k3s K3S_INSTALLER=FILE       K3s' install.sh, which is downloaded only together with K3s
#   make test-k3s HELM=FILE                the Helm for the events of `undelete`, if none is in PATH
#   make test-k3s STOCK=1                  on K3s' embedded etcd, for comparison
test-k3s: setup
	tests/k3s/run

# Fills the whole quota, with large and with small objects, and serves it under the unit's memory limit.
# Needs root, 12 GB of memory for the clients, and 12 GB of disk space. The data stays out of /tmp, because a tmpfs counts as
# the server's memory.
test-memory: setup
	TMPDIR=$${TMPDIR:-/var/tmp} FULL_QUOTA=1 cargo test --workspace --test abuse -- --nocapture memory::

# etcd's own robustness checks against three and five real servers; see tests/robustness/run. Needs root and Go.
#   make test-robustness ONLY=Snapshot     the tests whose names match
test-robustness: setup
	tests/robustness/run

# The unit tests, the simulator, the crash tests and etcd's transcripts as arm64 binaries.
# On amd64 they run under qemu-user, which needs root.
#   make test-arm64 ONLY="sim mixed"       some of: lib sim crash state_crash etcd mixed
test-arm64:
	@.ci/setup servers
	.ci/test-arm64 $(ONLY)

# Debian packages in target/deb.
#   make deb                               for this machine's own architecture
#   make deb ARCH="amd64 arm64"            for other architectures, too; needs root for the build chroot
#   make deb PROFILE=dist                  as in a release: a little smaller, and slow to build
deb:
	PROFILE=$(PROFILE) packaging/deb $(ARCH)

# install.sh and a signed apt repository of the packages that `make deb` has built, in target/publish.
#   make repository SIGNING_KEY=FILE REPOSITORY_URL=URL      see packaging/repository
repository:
	packaging/repository target/publish target/deb/*.deb

# All files of a release, in target/publish: packages, image, checksums, the list of libraries with
# their licences, and notes. With SIGNING_KEY and REPOSITORY_URL, it also builds the apt repository.
#   make release                           for both architectures, with the image; needs root, and takes hours
#   make release ARCH=amd64                only the files for one architecture
release:
	PROFILE=$${PROFILE:-dist} packaging/release $(ARCH)

# Raspberry Pi OS Lite with our packages and K3s, in target/image; BASE=debian builds a Debian test image instead. See image/README.md.
# Needs root: `sudo make image` compiles with the Rust of the user who runs it.
image:
	PROFILE=$(PROFILE) image/build

# Follows the README with a finished image: three containers get its two files, and must run K3s and a pod. Needs root.
#   make test-install IMAGE=FILE           this image instead of the newest one in target/image
#   make test-install IMAGES=download      also K3s' add-ons; see image/test-install
test-install:
	image/test-install

# Boots the Debian test image on two emulated boards, cuts their power, and boots them again.
test-image:
	PROFILE=$(PROFILE) image/test-boot

# Boots the packages on Debian 13's kernel with 2 GB, and tests leaks, limits, backups, write errors and a shutdown.
# Needs root, and 12 to 45 minutes after the build on two cores.
#   make test-board ONLY=leak,processor    some steps of tests/image/small_board; `candidates` measures other protections
#   make test-board PACKAGE=FILE           this package of k3s-server
test-board: setup
	PROFILE=$(PROFILE) K3S=none image/test-boot small_board

fmt:
	cargo fmt --all

lint:
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --test k3s -- -D warnings
	cargo test --quiet --package tidy
	.ci/shellcheck
	.ci/same-features

# Checks the dependencies for advisories, yanked releases and licences. Needs cargo-deny and the internet.
audit:
	cargo deny --locked check

bench:
	cargo bench

# Measures how long the cluster address is unreachable after each kind of failure; see docs/address.md. Needs root.
bench-address: setup
	cargo bench --features process-tests --bench address

# The benchmarks on emulated cards measure the binary of `make deb`. PROFILE=dist selects that of a published release.
BENCH = target/release/examples/bench-sd
MEASURED = target/$${PROFILE:-release}/k3s-server
bench-programs: setup
	cargo build --locked --profile $${PROFILE:-release}
	cargo build --locked --release --package bench-sd --example bench-sd

# Real etcd and this server side by side on emulated SD cards; see docs/reference/performance.md. Needs root.
#   make bench-sd                      everything: about three hours
#   make bench-sd QUICK=1              one short round of everything; ROUNDS=5 sets the number of rounds
#   make bench-sd ONLY=put-64,stall    cases whose names contain one of these
#   make bench-sd DIR=/mnt/card        one server on a real card instead
#   make bench-sd ETCD=/path/to/etcd   this etcd instead of the newest that .ci/setup found
#   make bench-sd KINE=/path/to/kine   with a column for kine on SQLite, where one server is measured
#   make bench-sd OTHER=FILE           with a column for another build of k3s-server
bench-sd: bench-programs
	$(BENCH) only=$(ONLY) quick=$(QUICK) rounds=$(ROUNDS) dir=$(DIR) etcd=$(ETCD) kine=$(KINE) other=$(OTHER) ours=$(MEASURED)

# A real K3s on its embedded etcd and on this server, on emulated SD cards; see docs/reference/performance.md. Needs root.
#   make bench-k3s K3S=/path/to/k3s    everything: about two hours after the build; a second run adds what is missing
#   ROUNDS=5  CARDS=worn,bad-old  ONLY=steady,pause    more rounds, other cards, cases whose names contain one of these
#   STORES=etcd,etcd-leases,k3s-server                 some columns; the second is etcd with the leases that we give K3s
bench-k3s:
	@test -x "$(K3S)" || { echo "K3S='$(K3S)' is no program: make bench-k3s K3S=/path/to/k3s" >&2; exit 2; }
	@$(MAKE) bench-programs
	$(BENCH) k3s "k3s=$(K3S)" rounds=$(ROUNDS) cards=$(CARDS) only=$(ONLY) columns=$(STORES) ours=$(MEASURED)

# Measures volume backups on emulated cards; see bench/volumes.py. Needs root, Debian's postgresql, mariadb-server and
# prometheus, and about three hours. APP=postgres,etcd, SCALE=0.1 and TRIALS=5 change the apps, the size of their data and the
# number of copies. DAY=1 makes one copy after six hours' changes instead of four. With K3S=/path/to/k3s, the latency of writes
# is measured through Kubernetes.
bench-volumes: bench-programs
	$(BENCH) on-cards typical-a1 $(MEASURED) \
		bench/volumes.py ours=$(MEASURED) app=$(APP) scale=$(SCALE) trials=$(TRIALS) day=$(DAY) k3s=$(K3S)

# Measures an idle cluster beside etcd. SIZE is usual, large or 64-workers. Needs root.
bench-idle: setup
	cargo build --locked --profile $${PROFILE:-release}
	bench/idle.py $(MEASURED) $${SIZE:-usual} $${ETCD:+--etcd "$$ETCD"}

# Measures an fsync on an emulated card during an image pull, a database and a reader, with and without each setting
# of the board package. Needs root, and 20 minutes. ROUNDS, CARDS and ONLY as above.
bench-shared: bench-programs
	$(BENCH) shared rounds=$(ROUNDS) cards=$(CARDS) only=$(ONLY) ours=$(MEASURED)

# Measures a pod's reads and fsyncs during a backup, an upload, an import, a snapshot and a scrub. Needs root.
# It uses the tests' build, because no other can start a scrub on demand.
bench-bulk: setup
	cargo build --workspace --bins --examples
	target/debug/examples/bench-sd bulk rounds=$(ROUNDS) cards=$(CARDS) other=$(OTHER) ours=target/debug/k3s-server

# Runs the API tests against the newest real etcd instead of k3s-server. A test that fails here is wrong.
# etcd streams ranges only from 3.7 on, and splits them differently.
test-harness:
	@.ci/setup servers
	HARNESS_SUBJECT=$$(ls target/etcd | grep '^3' | sort -V | tail -n 1) cargo test --workspace --test servers -- etcd:: --skip etcd::streams::

# Records tests/transcripts again from the newest real etcd that .ci/setup found, or from
# ETCD=/path/to/etcd.
transcripts:
	@.ci/setup servers
	UPDATE_TRANSCRIPTS=1 ETCD=$(ETCD) cargo test --workspace --test servers etcd::transcripts::

# Simulates 400 clusters for two minutes each. SIM passes more arguments, such as `--seeds 0..40 --case-dir cases`.
sim:
	cargo test --test sim -- --seeds 0..400 --seconds 120 $(SIM)

# Crashes bootstrap and join at every disk operation and every await; `make test` tries a third of these points.
cuts:
	CUT_ALL=1 cargo test --workspace --lib -- --nocapture server::instance::tests join::server_list

# Plants one bug at a time; the simulator must detect each one.
sim-mutants:
	cargo test --features mutants --test sim -- --mutants $(SIM)

clean-demo:
	rm -rf demo
