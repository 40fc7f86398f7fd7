#!/usr/bin/env bash
# Runs the tests, in three tiers, and prints the time of each step. What each tier needs: deploy/README.md.
#
#   deploy/scripts/test.sh            the basic tier: Rust tests, a few simulator seeds, and S3, K2V and admin clients against a cluster
#   deploy/scripts/test.sh merge      the merge tier: lints, the shipped features, the simulator, broken clusters, the console, the manual
#   deploy/scripts/test.sh all        both, which is what CI runs
#   deploy/scripts/test.sh lint       only formatting, lints, type checks and documentation
#   deploy/scripts/test.sh rust       only the Rust checks and tests of both tiers
#   deploy/scripts/test.sh clients    only the acceptance tests, of any tier (further arguments go to pytest, such as -k NAME)
#   deploy/scripts/test.sh reference  tests nothing: regenerates the pages in deploy/docs/reference
#
#   deploy/scripts/test.sh release    the release tier, which is all of the following; takes hours
#   deploy/scripts/test.sh long       the acceptance tests that build foreign SDKs or run for minutes
#   deploy/scripts/test.sh simulator  500 new seeds of the simulator, optimised, and more of each workload
#   deploy/scripts/test.sh fuzz       each fuzz target for a minute (or: fuzz SECONDS [TARGET]); needs a C++ compiler
#   deploy/scripts/test.sh packages   builds the files of a release; installs, uses and removes the package, and publishes and runs the image and the guide; needs root
#   deploy/scripts/test.sh kubernetes  the chart on a real Kubernetes with one node; needs root, Go and micromamba
#   deploy/scripts/test.sh arm64      cross-builds the package for arm64 and serves S3 from it under QEMU; names the tools it needs
#   deploy/scripts/test.sh rust-sdk   the Rust SDK of AWS, which takes minutes to compile
#   deploy/scripts/test.sh processes  a minute of faults on real processes
#   deploy/scripts/test.sh porcupine  two histories of real processes under faults, checked by Porcupine; needs Go
#   deploy/scripts/test.sh upgrade    builds releases 0.3 and 0.5; upgrades a stopped cluster of one, and one of the other under load
#   deploy/scripts/test.sh charts     the Helm chart, the Nomad job, the workflows and the alerts; needs promtool, and micromamba or helm and actionlint
#   deploy/scripts/test.sh apps       OpenTofu with the AWS provider, Ansible, Iceberg and Delta Lake; needs micromamba for the first two
#   deploy/scripts/test.sh moving     migration, export and replication with the real Garage, MinIO and SeaweedFS; needs them and mc on PATH, or micromamba
#   deploy/scripts/test.sh dependencies   their licences and known vulnerabilities, by cargo-deny; fetches the list of these
set -euo pipefail
cd "$(dirname "$0")/../.."
what=${1:-basic}
[ $# -gt 0 ] && shift
programs=$(realpath -m "${CARGO_TARGET_DIR:-target}")/debug
durations=$PWD/target/durations
. deploy/scripts/test-tools.sh

fail() {
    echo "$1" >&2
    exit 1
}

step_name='' step_start=0 step_times=''

duration() { printf '%3d:%02d' $(($1 / 60)) $(($1 % 60)); }

end_step() {
    [ -z "$step_name" ] || step_times+="$(duration $((SECONDS - step_start)))  $step_name$1"$'\n'
}

step() {
    end_step ""
    step_name=$1 step_start=$SECONDS
    printf '\n== %s\n' "$1"
}

print_times() {
    if [ "$1" = 0 ]; then end_step ""; else end_step " (failed)"; fi
    [ -z "$step_times" ] || printf '\n== minutes\n%s%s  in all\n' "$step_times" "$(duration $SECONDS)"
}
trap 'print_times $?; jobs -pr | xargs -r kill' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Runs cargo with huge pages for the compiler's allocator, which is faster in a virtual machine. Tests must not inherit that.
compile() { MALLOC_CONF=thp:always,metadata_thp:always cargo "$1" --locked "${@:2}"; }

# The whole workspace, so that the programs have the same features as under `cargo test`, and nothing is compiled twice.
build() {
    step "build"
    compile build --workspace --bins "$@"
}

lint_rust() {
    step "formatting, licences, features, imports"
    cargo fmt --all -- --check
    make_venv
    .venv/bin/python deploy/scripts/tidy.py
    .venv/bin/python deploy/scripts/imports.py
    step "clippy"
    compile clippy --workspace --all-targets -- --deny warnings
    # Without the simulator, no crate has test features.
    local shipped=(--workspace --exclude hayloft-loadtest-sim --exclude hayloft-test-features --no-default-features --features jemalloc)
    step "the shipped features"
    compile check "${shipped[@]}"
    step "documentation"
    RUSTDOCFLAGS="--deny warnings" compile doc --no-deps "${shipped[@]}"
}

lint_scripts() {
    step "lints of Python and JavaScript"
    .venv/bin/ruff check --no-cache
    .venv/bin/mypy --strict --ignore-missing-imports --cache-dir=target/mypy deploy/scripts/{imports,check_charts,sbom}.py loadtest/acceptance/benchmarks
    # The console's scripts are served as they are; only their checks need anything installed.
    npm install --silent --no-package-lock --no-audit --no-fund --prefix gateway/console
    npm run --silent check --prefix gateway/console
}

# The simulations of the basic tier. The merge tier runs all.
basic_seeds=(acknowledged_writes_survive_faults conditional_and_plain_writes_have_one_order)

# More threads than a small machine has cores, because many tests wait for time to pass. The timeout ends a test that hangs.
cargo_test() { RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) + 2))} timeout --foreground 30m cargo test --locked --quiet --no-fail-fast "$@"; }

rust_tests() {
    build --tests --exclude hayloft-loadtest-sim
    step "Rust tests"
    cargo_test --workspace --exclude hayloft-loadtest-sim -- --skip sim_seeds:: --skip sim_planted::
    step "simulator seeds"
    cargo_test -p hayloft-loadtest --test all -- "${basic_seeds[@]}"
}

# Simulations run in virtual time, so they can run in the background on what the other steps leave idle.
start_simulator_tests() {
    build --tests
    install_nextest
    nice cargo nextest run --locked --workspace --test-threads num-cpus \
        -E 'package(hayloft-loadtest-sim) or test(/sim_(seeds|planted)::/)' >"$programs/simulator.log" 2>&1 &
    simulator=$!
}

finish_simulator_tests() {
    step "the rest of the simulator"
    local status=0
    wait "$simulator" || status=$?
    cat "$programs/simulator.log"
    return $status
}

# Uses more processes than a small machine has cores, because the tests wait more than they compute. Records each test's duration
# under the name $1.
client_tests() {
    step "acceptance tests ($1)"
    HAYLOFT_BIN=${HAYLOFT_BIN:-$programs} .venv/bin/python -m pytest -q --durations=10 --junit-xml="$durations/$1.xml" \
        --numprocesses 4 --dist loadgroup --no-loadscope-reorder loadtest/acceptance "${@:2}"
}

basic() {
    step "Python packages"
    require_build_tools
    python_tools requirements-basic.txt
    rust_tests
    client_tests basic --tier basic "$@"
}

merge() {
    client_tools
    lint_scripts
    start_simulator_tests
    lint_rust
    client_tests merge --tier merge "$@"
    finish_simulator_tests
}

# A smoke test of the tools and of the worst: the long runs are in loadtest/docs/faults.md.
processes() {
    step "faults on real processes"
    "$programs/hayloft-loadtest" chaos --minutes 0.3 --round-seconds 9 --limit-minutes 3
    "$programs/hayloft-loadtest" scenario power-cut --small --limit-minutes 3
}

# Runs the fuzz target $2, or each, for $1 seconds. Further arguments go to cargo-fuzz. An input that fails is saved in the crate's
# fuzz/artifacts. AddressSanitizer is off, because the parsers are safe Rust, so no nightly compiler is needed.
fuzz() {
    local crate file
    cargo fuzz --version >/dev/null 2>&1 || cargo install --locked cargo-fuzz
    for file in */fuzz/fuzz_targets/${2:-*}.rs; do
        step "$file"
        crate=${file%%/*}
        # Fuzz with the versions of the dependencies that are shipped.
        cp Cargo.lock "$crate/fuzz/"
        cargo fuzz run --sanitizer none --fuzz-dir "$crate/fuzz" --target-dir target/fuzz "${@:3}" "$(basename "$file" .rs)" \
            -- -max_total_time="$1" -timeout=60 -len_control=0
    done
}

# A suite that fails does not stop the others, because a rerun takes hours.
release_suites() {
    local suite failed=()
    for suite in dependencies charts long upgrade processes porcupine moving apps rust-sdk packages kubernetes arm64 fuzz simulator; do
        step $suite
        deploy/scripts/test.sh $suite || failed+=("$suite")
    done
    end_step ""
    step_name=
    [ ${#failed[@]} = 0 ] || fail "failed: ${failed[*]}"
}

case $what in
basic) basic "$@" ;;
merge) merge "$@" ;;
all) basic "$@"; merge "$@" ;;
lint) python_tools requirements.txt; lint_scripts; lint_rust ;;
rust) rust_tests; start_simulator_tests; lint_rust; finish_simulator_tests ;;
clients) client_tools; build; client_tests clients "$@" ;;
long) client_tools; build; client_tests release --tier release "$@" ;;
reference) build; "$programs/hayloft" reference deploy/docs/reference ;;
simulator)
    step "documentation"
    RUSTDOCFLAGS="--deny warnings" compile doc --no-deps -p hayloft-loadtest-sim
    step "more seeds of each workload"
    cargo test --profile checked --locked -p hayloft-loadtest --test all -- --ignored sim_seeds sim_planted
    step "a month of an idle disk"
    cargo test --profile checked --locked -p hayloft-storage --test all -- --ignored disk_sleep
    step "new seeds"
    first=$(date +%s)
    # The program that the tests have built. `cargo run` would select other features, and compile everything again.
    "$programs/../checked/hayloft-loadtest" sim --keep-going --seeds "$first..$((first + 500))"
    ;;
fuzz) fuzz "${1:-60}" "${@:2}" ;;
release) release_suites ;;
packages)
    debian_tools podman runc iptables readelf:binutils docker-registry
    deploy/scripts/release.sh --quick
    client_tools
    chart_tools "$PWD/target/helm"
    step "package and image"
    .venv/bin/python -m pytest -q -p no:cacheprovider deploy/package --ignore-glob '*/test_arm64.py' --ignore-glob '*/test_kubernetes.py' \
        --ignore-glob '*/test_guide.py'
    # These mostly wait, and each has machines of its own.
    step "the guide"
    .venv/bin/python -m pytest -q -p no:cacheprovider --numprocesses 3 deploy/package/test_guide.py
    ;;
kubernetes)
    debian_tools podman readelf:binutils
    deploy/scripts/release.sh --quick
    python_tools requirements.txt
    chart_tools "$PWD/target/helm"
    kubernetes_tools "$PWD/target/kubernetes"
    go -C loadtest/acceptance/sdks/go build -o "$PWD/target/clients/go-identity" ./identity
    step "the chart on Kubernetes"
    deploy/package/kubernetes.sh target/dist/*.image.tar .venv/bin/python -m pytest -q -p no:cacheprovider deploy/package/test_kubernetes.py "$@"
    ;;
arm64)
    step "package for arm64"
    deploy/scripts/package.sh --arch arm64
    python_tools requirements.txt
    .venv/bin/python -m pytest -q -p no:cacheprovider deploy/package/test_arm64.py "$@"
    ;;
rust-sdk)
    build
    step "the Rust SDK of AWS"
    HAYLOFT=$programs/hayloft cargo test --locked --manifest-path loadtest/acceptance/sdks/rust/Cargo.toml \
        --target-dir target/clients/rust
    ;;
processes) build; processes ;;
porcupine)
    go -C loadtest/porcupine vet .
    build
    for reads in "" --monotonic; do
        step "Porcupine $reads"
        "$programs/hayloft-loadtest" chaos --minutes "${1:-5}" --history "$programs/history.jsonl" $reads
        go -C loadtest/porcupine run . <"$programs/history.jsonl"
    done
    ;;
upgrade)
    client_tools
    build
    # The last release that the handshake refuses, and whose disks hold no metadata.
    release 0.3 3a2e6e6 -p hayloft
    release 0.5 c40171f -p hayloft
    client_tests upgrade --dist load -k "an_upgrade or disk_of_release" "$@"
    ;;
apps)
    client_tools
    build
    step "applications"
    apps=$PWD/target/apps
    [ -x "$apps/bin/python" ] || .venv/bin/python -m venv "$apps"
    # s3fs needs aiobotocore 3, and that accepts only a few versions of botocore, which pip does not find by itself.
    "$apps/bin/pip" install --quiet --disable-pip-version-check boto3==1.45.11 aiobotocore==3.12.0 \
        ansible==15.1.0 'pyiceberg[pyarrow,sql-sqlite,s3fs]==0.12.0' deltalake==1.8.0
    opentofu "$PWD/target/opentofu"
    HAYLOFT_APPS=$apps client_tests apps -k test_apps "$@"
    ;;
moving)
    loadtest/stores.sh target/stores garage minio seaweedfs mc
    client_tools
    build
    HAYLOFT_STORES=$PWD/target/stores client_tests moving -k "test_import or test_origin or test_replica or test_providers or test_event_records or test_feed_faults" "$@"
    ;;
charts)
    step "Helm chart and Nomad job"
    chart_tools "$PWD/target/helm"
    make_venv
    .venv/bin/pip install --quiet --disable-pip-version-check kubernetes-validate==1.37.0 python-hcl2==8.4.0
    .venv/bin/python deploy/scripts/check_charts.py
    step "workflows"
    actionlint .github/workflows/*.yml
    step "alerts"
    # conda-forge's package of Prometheus has only the server.
    command -v promtool >/dev/null || fail "promtool is not on PATH: install Prometheus from its releases or your distribution (Debian: prometheus)"
    promtool check rules deploy/monitoring/hayloft.rules.yml
    ;;
dependencies)
    step "dependencies"
    cargo deny --version >/dev/null 2>&1 || cargo install --locked cargo-deny
    # It finds `.deny.toml` by itself; where `--config` must stand differs between its versions.
    cargo deny check "${@:-all}"
    ;;
*) sed -n '2,/^[^#]/s/^# \?//p' deploy/scripts/test.sh >&2; exit 2 ;;
esac
