#!/usr/bin/env bash
# Everything that must pass before a change lands: formatting, lints, docs, licences, unit, property, component and
# simulation tests, then real clients against a real cluster. Needs a Rust toolchain, a C compiler, make and Python 3; the
# rest is installed from the package registries (Debian packages only where apt-get and root are there).
#
#   deploy/scripts/test.sh            all of it; how long that takes: deploy/README.md
#   deploy/scripts/test.sh rust       only what cargo builds, checks and tests
#   deploy/scripts/test.sh clients    only the real clients (further arguments go to pytest)
#   deploy/scripts/test.sh reference  tests nothing: regenerates the pages in deploy/docs/reference
#   deploy/scripts/test.sh release    all of the following, which `all` leaves out; takes hours
#   deploy/scripts/test.sh simulator  500 new seeds of the simulator on the release build, and more of each workload
#   deploy/scripts/test.sh fuzz       each fuzz target for a minute (or: fuzz SECONDS [TARGET]); needs a nightly compiler
#   deploy/scripts/test.sh packages   builds the files of a release; installs, uses and removes the package, and runs the image; needs root, podman and runc
#   deploy/scripts/test.sh arm64      cross-builds the package for arm64 and serves S3 from it under QEMU; names the tools it needs
#   deploy/scripts/test.sh rust-sdk   the Rust SDK of AWS, which takes minutes to compile
#   deploy/scripts/test.sh processes  a minute of faults on real processes
#   deploy/scripts/test.sh upgrade    builds releases 0.1 to 0.3; upgrades a cluster under load from each, and back
#   deploy/scripts/test.sh charts     the Helm chart, the Nomad job and the alerts; needs promtool, and helm or micromamba
#   deploy/scripts/test.sh apps       OpenTofu with the AWS provider, Ansible and Iceberg; needs micromamba for the first two
#   deploy/scripts/test.sh moving     migration, export and replication with the real Garage, MinIO and SeaweedFS; needs them and mc on PATH, or micromamba
#   deploy/scripts/test.sh dependencies   their licences and known vulnerabilities, by cargo-deny; fetches the list of these
set -euo pipefail
cd "$(dirname "$0")/../.."
what=${1:-all}
[ $# -gt 0 ] && shift
# Without jemalloc, which takes long to build: what people install has it.
cargo_options=(--profile quick --workspace --no-default-features --locked)
export RUSTC_WORKSPACE_WRAPPER=$PWD/deploy/scripts/rustc.sh
# Hundreds of daemons are started. Their random numbers are seeded by the kernel alone, without timing the processor for 70 ms each.
export AWS_LC_SYS_NO_JITTER_ENTROPY=1
proxies=$PWD/target/proxies
nextest=$PWD/target/nextest
PATH=$PATH:$proxies/usr/sbin:$proxies/usr/bin:$nextest/bin

step() { printf '\n== %s (%(%H:%M:%S)T)\n' "$1" -1; }

# Programs and tests in one go: alone the programs would get other features of some packages, and nearly all packages would
# be compiled twice.
build() {
    step "build, lints, documentation"
    cargo build "${cargo_options[@]}" --bins --tests
}

# The tests' build has the feature `testing` and lacks jemalloc. What people install is the other way round.
shipped() {
    step "the features that are shipped"
    RUSTC_WORKSPACE_WRAPPER= nice -n 19 cargo check --profile quick --locked -p hayloft --bin hayloft
}

tidy() {
    step "formatting, licences, layout of the tree, imports"
    cargo fmt --all -- --check
    python3 deploy/scripts/tidy.py
    python3 deploy/scripts/imports.py
}

# nextest runs each test in a process of its own, with the timeout of .config/nextest.toml.
install_nextest() {
    command -v cargo-nextest >/dev/null && return
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$nextest" --channel conda-forge cargo-nextest=0.9.132
    else
        RUSTC_WORKSPACE_WRAPPER= cargo install --locked --root "$nextest" cargo-nextest@0.9.132
    fi
}

rust_tests() {
    step "tests"
    install_nextest
    cargo nextest run "${cargo_options[@]/--profile/--cargo-profile}"
    cargo test "${cargo_options[@]}" --doc --quiet
}

# Of the system's Python if that will do: distributions optimise theirs, version managers don't.
make_venv() {
    local python=/usr/bin/python3
    $python -c 'import ensurepip, tomllib' 2>/dev/null || python=python3
    [ -x .venv/bin/python ] || $python -m venv .venv
}

python_tools() {
    make_venv
    .venv/bin/pip install --quiet --disable-pip-version-check -r loadtest/clients/requirements.txt
}

# nginx and Caddy, for the manual's examples. Debian's packages are only unpacked, because installing them starts servers on port 80.
unpack_proxies() {
    local tool
    command -v apt-get >/dev/null || return 0
    mkdir -p "$proxies"
    for tool in nginx caddy; do
        command -v $tool >/dev/null && continue
        # Without root, the package lists cannot be refreshed.
        [ "$(id -u)" != 0 ] || apt-get update -qq
        (cd "$proxies" && apt-get download -qq $tool && dpkg-deb --extract "$tool"_*.deb . && rm "$tool"_*.deb) ||
            echo "cannot download $tool, so its example in the manual is not tested" >&2
    done
}

client_tools() {
    step "tools of the client tests"
    local missing=()
    for tool in rclone s3cmd restic pebble strace npm; do
        command -v $tool >/dev/null || missing+=("$tool")
    done
    # The routers of the tests with several homes. Installing nftables enables no firewall.
    for tool in nft:nftables conntrack:conntrack ip:iproute2; do
        PATH=$PATH:/usr/sbin command -v ${tool%:*} >/dev/null || missing+=("${tool#*:}")
    done
    command -v chromium-headless-shell chromium >/dev/null || missing+=(chromium-headless-shell)
    if [ ${#missing[@]} -gt 0 ]; then
        if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
            apt-get update -qq
            DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${missing[@]}"
        else
            echo "install ${missing[*]}, then run this again" >&2
            exit 1
        fi
    fi
    unpack_proxies
    python_tools
    .venv/bin/ruff check --no-cache
    .venv/bin/mypy --strict --ignore-missing-imports --cache-dir=target/mypy deploy/scripts/{imports,check_charts}.py loadtest/clients/benchmarks
    # The console's scripts are served as they are; only their checks need anything installed.
    npm install --silent --no-package-lock --no-audit --no-fund --prefix gateway/console
    npm run --silent check --prefix gateway/console
}

client_tests() {
    step "real clients"
    # More than cores: each has a cluster of its own, and waits more than it computes. A file stays with one of them, so
    # that its browser or cluster is started once.
    # The timeout allows for a test that first compiles an SDK.
    PYTHONPATH=$PWD/loadtest/clients .venv/bin/python -m pytest -q -p no:cacheprovider -p skips --timeout 1800 \
        --durations=5 -o tmp_path_retention_count=1 \
        --numprocesses 4 --dist loadfile --no-loadscope-reorder loadtest/clients "$@"
}

# Runs two functions side by side. What the first says comes at the end.
beside() {
    local said status=0
    said=$(mktemp)
    "$1" >"$said" 2>&1 &
    local first=$!
    "${@:2}" || status=$?
    wait $first || status=$?
    cat "$said"
    rm "$said"
    return $status
}

checks() {
    tidy
    client_tools
}

all() {
    trap 'kill $(jobs -p) 2>/dev/null || true' EXIT
    # Installing waits for the network, and the build of a small change leaves a core free.
    beside checks build
    if [ -n "${HAYLOFT_IN_TURN:-}" ]; then
        rust_tests
        beside shipped client_tests "$@"
    else
        shipped
        # Either alone leaves a third of the cores idle.
        beside rust_tests client_tests "$@"
    fi
}

# A smoke test of the tools and of the worst: the long runs are in loadtest/README.md.
processes() {
    step "faults on real processes"
    target/quick/hayloft-loadtest chaos --minutes 0.3 --round-seconds 9 --limit-minutes 3
    target/quick/hayloft-loadtest scenario power-cut --small --limit-minutes 3
}

# Builds release $1 from commit $2, with the further arguments for cargo, and exports its directory as HAYLOFT_RELEASE_0_N.
# A variable that is already set is used instead.
release() {
    local variable=HAYLOFT_RELEASE_${1//./_} directory=$PWD/target/released/$1
    [ -z "${!variable:-}" ] || return 0
    step "release $1"
    if [ ! -f "$directory/source/Cargo.toml" ]; then
        mkdir -p "$directory/source"
        git archive "$2" | tar x -C "$directory/source"
    fi
    RUSTC_WORKSPACE_WRAPPER= cargo build --manifest-path "$directory/source/Cargo.toml" --target-dir "$directory" \
        --profile quick --no-default-features --locked --bins "${@:3}"
    export "$variable=$directory/quick"
}

# Finds OpenTofu on PATH and its AWS provider in HAYLOFT_TOFU_PLUGINS; installs from conda-forge into $1 if either is missing.
opentofu() {
    HAYLOFT_TOFU=$(command -v tofu || true)
    if [ -z "$HAYLOFT_TOFU" ] || [ -z "${HAYLOFT_TOFU_PLUGINS:-}" ]; then
        if [ ! -x "$1/bin/tofu" ]; then
            if ! command -v micromamba >/dev/null; then
                echo "install micromamba, or put tofu on PATH and set HAYLOFT_TOFU_PLUGINS to a mirror of the AWS provider" >&2
                exit 1
            fi
            micromamba create --yes --quiet --prefix "$1" --channel conda-forge opentofu=1.11.5 terraform-provider-aws=6.46.0
        fi
        : "${HAYLOFT_TOFU:=$1/bin/tofu}" "${HAYLOFT_TOFU_PLUGINS:=$1/plugins}"
    fi
    export HAYLOFT_TOFU HAYLOFT_TOFU_PLUGINS
}

# Finds promtool and Helm on PATH; installs Helm from conda-forge into $1 if it is missing.
chart_tools() {
    # conda-forge's package of Prometheus has only the server.
    if ! command -v promtool >/dev/null; then
        echo "promtool is not on PATH: install Prometheus from its releases or your distribution (Debian: prometheus)" >&2
        exit 1
    fi
    command -v helm >/dev/null && return
    if [ ! -x "$1/bin/helm" ]; then
        if ! command -v micromamba >/dev/null; then
            echo "install micromamba, or put helm on PATH" >&2
            exit 1
        fi
        micromamba create --yes --quiet --prefix "$1" --channel conda-forge kubernetes-helm=4.2.0
    fi
    PATH=$PATH:$1/bin
}

# Runs the fuzz target $2, or each, for $1 seconds. Further arguments go to cargo-fuzz. An input that fails is saved in the crate's
# fuzz/artifacts. AddressSanitizer is off, because the parsers are safe Rust.
fuzz() {
    local crate file
    unset RUSTC_WORKSPACE_WRAPPER
    cargo fuzz --version >/dev/null 2>&1 || cargo install --locked cargo-fuzz
    for file in */fuzz/fuzz_targets/${2:-*}.rs; do
        step "$file"
        crate=${file%%/*}
        # Fuzz with the versions of the dependencies that are shipped.
        cp Cargo.lock "$crate/fuzz/"
        cargo +nightly fuzz run --sanitizer none --fuzz-dir "$crate/fuzz" --target-dir target/fuzz "${@:3}" "$(basename "$file" .rs)" \
            -- -max_total_time="$1" -timeout=60 -len_control=0
    done
}

# A suite that fails does not stop the others, because a rerun takes hours.
release_suites() {
    local suite failed=()
    for suite in dependencies charts upgrade processes moving apps rust-sdk packages arm64 fuzz simulator; do
        deploy/scripts/test.sh $suite || failed+=("$suite")
    done
    if [ ${#failed[@]} -gt 0 ]; then
        echo "failed: ${failed[*]}" >&2
        exit 1
    fi
}

case $what in
all) all "$@" ;;
rust) tidy; build; shipped; rust_tests ;;
clients) client_tools; build; client_tests "$@" ;;
reference) build; target/quick/hayloft reference deploy/docs/reference ;;
simulator)
    step "simulator"
    cargo test "${cargo_options[@]}" --test all -- --ignored sim_seeds
    first=$(date +%s)
    RUSTC_WORKSPACE_WRAPPER= cargo run --release --locked -p hayloft-loadtest -- sim --seeds "$first..$((first + 500))"
    ;;
fuzz) fuzz "${1:-60}" "${@:2}" ;;
release) release_suites ;;
packages)
    deploy/scripts/release.sh --quick
    client_tools
    step "package and image"
    .venv/bin/python -m pytest -q -p no:cacheprovider deploy/package --ignore deploy/package/test_arm64.py
    ;;
arm64)
    step "package for arm64"
    # Without the settings for test builds: this is the package that people install.
    env -u RUSTC_WORKSPACE_WRAPPER -u AWS_LC_SYS_NO_JITTER_ENTROPY deploy/scripts/package.sh --arch arm64
    python_tools
    .venv/bin/python -m pytest -q -p no:cacheprovider deploy/package/test_arm64.py "$@"
    ;;
rust-sdk)
    build
    step "the Rust SDK of AWS"
    HAYLOFT=$PWD/target/quick/hayloft cargo test --locked --manifest-path loadtest/clients/sdks/rust/Cargo.toml \
        --target-dir target/clients/rust
    ;;
processes) build; processes ;;
upgrade)
    client_tools
    build
    release 0.1 0ca0280 -p hayloft-storage -p hayloft-gateway -p hayloft-deploy
    release 0.2 1522ed1 -p hayloft
    release 0.3 3a2e6e6 -p hayloft
    client_tests --dist load -k "an_upgrade or an_old_gateway" "$@"
    ;;
apps)
    client_tools
    build
    step "applications"
    apps=$PWD/target/apps
    [ -x "$apps/bin/python" ] || python3 -m venv "$apps"
    # aiobotocore accepts only a few versions of botocore, which pip does not find by itself.
    "$apps/bin/pip" install --quiet --disable-pip-version-check boto3==1.44.21 aiobotocore==3.11.0 'python-dateutil<3' \
        ansible==12.3.0 'pyiceberg[pyarrow,sql-sqlite,s3fs]==0.11.1'
    opentofu "$PWD/target/opentofu"
    HAYLOFT_APPS=$apps client_tests -k test_apps "$@"
    ;;
moving)
    loadtest/stores.sh target/stores garage minio seaweedfs mc
    client_tools
    build
    HAYLOFT_STORES=$PWD/target/stores client_tests -k "test_import or test_origin or test_replica or test_providers or test_event_records or test_feed_faults" "$@"
    ;;
charts)
    step "Helm chart and Nomad job"
    chart_tools "$PWD/target/helm"
    make_venv
    .venv/bin/pip install --quiet --disable-pip-version-check kubernetes-validate==1.37.0 python-hcl2==8.3.0
    .venv/bin/python deploy/scripts/check_charts.py
    step "alerts"
    promtool check rules deploy/monitoring/hayloft.rules.yml
    ;;
dependencies)
    step "dependencies"
    cargo deny --version >/dev/null 2>&1 || cargo install --locked cargo-deny
    # It finds `.deny.toml` by itself; where `--config` must stand differs between its versions.
    cargo deny check "${@:-all}"
    ;;
*) echo "usage: $0 [all|rust|clients|reference|release|simulator|fuzz|packages|arm64|rust-sdk|processes|upgrade|apps|moving|charts|dependencies]" >&2; exit 2 ;;
esac
