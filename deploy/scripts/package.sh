#!/usr/bin/env bash
# Builds the Debian package, with man pages and completions, and prints where it is. Build times: deploy/README.md.
#
#   deploy/scripts/package.sh               for this machine's architecture, into target/package
#   deploy/scripts/package.sh --arch arm64  for 64-bit Arm, such as a Raspberry Pi, into target/package/arm64
#   deploy/scripts/package.sh --lto         with link-time optimisation, as published; the build needs 6 GB of memory
#   deploy/scripts/package.sh --quick       only to test the package: has the program that tests use, with the feature `testing`
#
# Further arguments go to cargo-deb, which is installed into .tools if it is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
PATH=$PWD/.tools/bin:$PATH
# Two compilers at a time fit in 4 GB of memory.
export CARGO_BUILD_JOBS=${CARGO_BUILD_JOBS:-2}

fail() {
    printf '%s\n' "$@" >&2
    exit 1
}

profile=release
arch=
deb_options=()
while [ $# -gt 0 ]; do
    case $1 in
    --lto) profile=lto ;;
    --quick) profile=dev; deb_options+=(--fast) ;;
    --arch=*) set -- --arch "${1#*=}" "${@:2}"; continue ;;
    --arch)
        arch=${2:-}
        [ "$arch" = arm64 ] || fail "Cannot build for \"$arch\": --arch takes only arm64. Omit it to build for this machine."
        shift
        ;;
    *) deb_options+=("$1") ;;
    esac
    shift
done
[ $profile != dev ] || [ -z "$arch" ] || fail "Cannot combine --quick and --arch: --quick packages this machine's test build."

# The defaults are for a native build; `prepare_cross_build` changes them.
built=${CARGO_TARGET_DIR:-target}/${profile/dev/debug}
cargo_options=()
emulator=()
packaging_environment=()

# Names every missing tool before the long build starts.
prepare_cross_build() {
    local triple=aarch64-unknown-linux-gnu libraries=/usr/aarch64-linux-gnu missing=()
    [ -d "$(rustc --print target-libdir --target $triple)" ] ||
        missing+=("  Rust's standard library for arm64: rustup target add $triple")
    command -v aarch64-linux-gnu-gcc >/dev/null && [ -e $libraries/lib/libc.so ] ||
        missing+=("  the C cross compiler and its library: sudo apt install gcc-aarch64-linux-gnu libc6-dev-arm64-cross")
    command -v qemu-aarch64 >/dev/null ||
        missing+=("  QEMU, which runs the program to generate its man pages: sudo apt install qemu-user")
    command -v dpkg-shlibdeps >/dev/null ||
        missing+=("  dpkg-shlibdeps, which finds the package's dependencies: sudo apt install dpkg-dev")
    [ ${#missing[@]} = 0 ] || fail "Cannot build for arm64, because tools are missing. Install them, then run this again:" "${missing[@]}"

    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    built=${CARGO_TARGET_DIR:-target}/$triple/$profile
    cargo_options=(--target "$triple")
    emulator=(qemu-aarch64 -L "$libraries")
    # dpkg-shlibdeps does not search the cross compiler's libraries, and cargo-deb would then omit the dependency on libc6.
    packaging_environment=("LD_LIBRARY_PATH=$libraries/lib")
}

if [ "$arch" = arm64 ] && [ "$(uname -m)" != aarch64 ]; then
    prepare_cross_build
fi
# jemalloc aborts on a kernel whose pages are larger than it was built for. Arm kernels use 4, 16 (Raspberry Pi 5) or 64 KiB.
export AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE=16

# Not optimised: that takes five times as long, and packing a minute at most.
command -v cargo-deb >/dev/null || CARGO_PROFILE_DEV_DEBUG=0 \
    cargo install --quiet --locked --debug --no-default-features --root .tools cargo-deb@3.8.0 >&2

if [ $profile != dev ]; then
    # Without the simulator, which would give the daemons test features.
    cargo build --profile $profile --locked -p hayloft -p hayloft-loadtest --no-default-features --features jemalloc \
        --bin hayloft --bin hayloft-loadtest "${cargo_options[@]}" >&2
else
    # As test.sh builds it, so that nothing is compiled twice.
    cargo build --locked --workspace --bins >&2
fi

# deploy/program/Cargo.toml lists these files.
assets=target/package
hayloft=("${emulator[@]}" "$built/hayloft")
rm -rf $assets/man $assets/bin
mkdir -p $assets/man $assets/bin
"${hayloft[@]}" manual $assets/man
gzip -9n $assets/man/*
"${hayloft[@]}" completions bash >$assets/hayloft.bash
"${hayloft[@]}" completions zsh >$assets/_hayloft
"${hayloft[@]}" completions fish >$assets/hayloft.fish
ln -s hayloft $assets/bin/hayloft-storage
ln -s hayloft $assets/bin/hayloft-gateway

# Each directory holds one package, so that `apt install ./target/package/hayloft_*.deb` is unambiguous.
out=target/package${arch:+/$arch}
mkdir -p "$out"
rm -f "$out"/*.deb
env "${packaging_environment[@]}" \
    cargo deb --quiet --no-build --profile $profile -p hayloft "${cargo_options[@]}" --output "$out/" "${deb_options[@]}"
