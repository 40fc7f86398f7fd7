#!/usr/bin/env bash
# Builds the Debian package, with man pages and completions, and prints where it is.
#
#   deploy/scripts/package.sh            optimised, for people to install; takes 10 to 30 minutes
#   deploy/scripts/package.sh --quick    only to test the package: has the program that tests use, with the feature `testing`
#
# Further arguments go to cargo-deb, which is installed into .tools if it is missing.
set -euo pipefail
cd "$(dirname "$0")/../.."
profile=release
if [ "${1:-}" = --quick ]; then
    profile=quick
    shift
    set -- --fast "$@"
fi
target=${CARGO_TARGET_DIR:-target}
PATH=$PWD/.tools/bin:$PATH
# Not optimised: that takes five times as long, and packing a minute at most.
command -v cargo-deb >/dev/null || CARGO_PROFILE_DEV_DEBUG=0 \
    cargo install --quiet --locked --debug --no-default-features --root .tools cargo-deb@3.8.0 >&2

if [ $profile = release ]; then
    cargo build --release --locked -p hayloft >&2
else
    # As test.sh builds it, so that nothing is compiled twice.
    cargo build --profile quick --workspace --no-default-features --locked --bins --tests >&2
fi
out=target/package
rm -rf $out
mkdir -p $out/man $out/bin
"$target/$profile/hayloft" manual $out/man
gzip -9n $out/man/*
"$target/$profile/hayloft" completions bash >$out/hayloft.bash
"$target/$profile/hayloft" completions zsh >$out/_hayloft
"$target/$profile/hayloft" completions fish >$out/hayloft.fish
ln -s hayloft $out/bin/hayloft-storage
ln -s hayloft $out/bin/hayloft-gateway
cargo deb --quiet --no-build --profile $profile -p hayloft --output $out/ "$@"
