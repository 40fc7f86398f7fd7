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

is_usable_python() { "$1" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null; }

make_venv() {
    local python
    is_usable_python .venv/bin/python && .venv/bin/pip --version >/dev/null 2>&1 && return
    for python in python3 python3.15; do
        if is_usable_python $python; then
            $python -m venv --clear .venv
            return
        fi
    done
    fail "The tests need Python 3.15 or newer with its module venv. Install it (conda-forge has it as python=3.15), then run this again."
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

# Installs the Debian packages of the programs that are missing. Each is PROGRAM, or PROGRAM:PACKAGE.
debian_tools() {
    local tool missing=()
    for tool; do
        PATH=$PATH:/usr/sbin command -v "${tool%:*}" >/dev/null || missing+=("${tool#*:}")
    done
    [ ${#missing[@]} -gt 0 ] || return 0
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null || fail "install ${missing[*]}, then run this again"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}"
}

client_tools() {
    step "tools of the acceptance tests"
    local tools=(rclone s3cmd restic pebble strace npm)
    # The routers of the tests with several homes, and a load balancer. Installing them enables no firewall, and opens no port.
    tools+=(nft:nftables conntrack ip:iproute2 haproxy)
    # File systems with quotas, snapshots and branches.
    tools+=(mkfs.btrfs:btrfs-progs mkfs.ext4:e2fsprogs mergerfs)
    command -v chromium >/dev/null || tools+=(chromium-headless-shell)
    debian_tools "${tools[@]}"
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

# Puts the programs of the conda-forge packages $3... on PATH, by way of the directory $1, unless the program $2 is already there.
conda_tools() {
    PATH=$PATH:$1/bin
    command -v "$2" >/dev/null && return
    command -v micromamba >/dev/null || fail "install micromamba, or put the programs of ${*:3} on PATH"
    micromamba create --yes --quiet --prefix "$1" --channel conda-forge "${@:3}"
}

chart_tools() { conda_tools "$1" actionlint kubernetes-helm=4.2.0 actionlint=1.7.12; }

kubernetes_tools() {
    conda_tools "$1" kube-apiserver kubernetes-{server,node,client}=1.34.3 etcd=3.4.16 coredns=1.8.4
    debian_tools containerd runc iptables ip:iproute2 /usr/lib/cni/bridge:containernetworking-plugins
}
