# Installs what the suites of test.sh need. Everything but Debian's packages goes into .venv and target.
# shellcheck shell=bash

proxies=$PWD/target/proxies
nextest=$PWD/target/nextest
PATH=$PATH:$proxies/usr/sbin:$proxies/usr/bin:$proxies/traefik/bin:$nextest/bin

require_build_tools() {
    local tool
    for tool in cargo cc make python3; do
        command -v $tool >/dev/null || fail "$tool is missing: install it, then run this again"
    done
}

# nextest runs each test in a process of its own, with the timeout of .config/nextest.toml.
install_nextest() {
    command -v cargo-nextest >/dev/null && return
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$nextest" --channel conda-forge cargo-nextest=0.9.132
    else
        cargo install --locked --root "$nextest" cargo-nextest@0.9.132
    fi
}

# Prefers the system's Python, because distributions optimise theirs and version managers don't.
make_venv() {
    local python
    .venv/bin/pip --version >/dev/null 2>&1 && return
    for python in /usr/bin/python3 python3; do
        if $python -c 'import ensurepip, tomllib' 2>/dev/null; then
            $python -m venv --clear .venv
            return
        fi
    done
    fail "The tests need Python 3.11 or newer with its module venv (Debian: python3-venv). Install it, then run this again."
}

python_tools() {
    make_venv
    .venv/bin/pip install --quiet --disable-pip-version-check -r "loadtest/acceptance/$1"
}

# nginx, Caddy and Traefik, for the manual's examples. Debian's packages are only unpacked, because installing them starts servers on port 80.
unpack_proxies() {
    local tool
    if ! command -v traefik >/dev/null && command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$proxies/traefik" --channel conda-forge traefik=3.7.1
    fi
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
    step "tools of the acceptance tests"
    local missing=()
    for tool in rclone s3cmd restic pebble strace npm; do
        command -v $tool >/dev/null || missing+=("$tool")
    done
    # The routers of the tests with several homes, and a load balancer. Installing them enables no firewall, and opens no port.
    for tool in nft:nftables conntrack:conntrack ip:iproute2 haproxy:haproxy; do
        PATH=$PATH:/usr/sbin command -v ${tool%:*} >/dev/null || missing+=("${tool#*:}")
    done
    # File systems with quotas, snapshots and branches.
    for tool in mkfs.btrfs:btrfs-progs mkfs.ext4:e2fsprogs mergerfs:mergerfs; do
        PATH=$PATH:/usr/sbin command -v ${tool%:*} >/dev/null || missing+=("${tool#*:}")
    done
    command -v chromium-headless-shell chromium >/dev/null || missing+=(chromium-headless-shell)
    if [ ${#missing[@]} -gt 0 ]; then
        if [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null; then
            apt-get update -qq
            DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
        else
            echo "install ${missing[*]}, then run this again" >&2
            exit 1
        fi
    fi
    unpack_proxies
    python_tools requirements.txt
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
    cargo build --manifest-path "$directory/source/Cargo.toml" --target-dir "$directory" \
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
