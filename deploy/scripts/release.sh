#!/usr/bin/env bash
# Builds the files of a release into target/dist: for each architecture an archive, a Debian package, an image and a bill of
# materials; the Helm chart; and SHA256SUMS. HAYLOFT_PUBLISHED_IMAGE is the name under which publish.sh will push the image. The chart and
# the program's invitations then use it.
#
#   deploy/scripts/release.sh           amd64 and arm64, on an amd64 machine
#   deploy/scripts/release.sh amd64     one of them
#   deploy/scripts/release.sh --quick   only to test this script: this machine's architecture, with the program that tests use
#
# It needs podman, binutils, Python, and the tools that package.sh names. Run it on Debian 12: it refuses a program that needs a newer glibc.
set -euo pipefail
umask 022
cd "$(dirname "$0")/../.."

NEWEST_GLIBC=2.36
out=target/dist
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
native=$(dpkg --print-architecture)

fail() {
    echo "$1" >&2
    exit 1
}

profile=lto
architectures=("$@")
case "$*" in
"") architectures=(arm64 amd64) ;; # arm64 first, because its build names missing tools before it starts.
amd64 | arm64) ;;
--quick) profile=quick architectures=("$native") ;;
*) fail "usage: $0 [amd64|arm64|--quick]" ;;
esac
for tool in podman readelf; do
    command -v $tool >/dev/null || fail "Cannot build a release without $tool: sudo apt install podman binutils"
done
[[ $native = amd64 || ${architectures[*]} = arm64 ]] || fail "Cannot build for amd64 on $native: run \`$0 arm64\`"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
rm -rf $out
mkdir -p $out

for architecture in "${architectures[@]}"; do
    if [ $profile = quick ]; then
        package=$(deploy/scripts/package.sh --quick)
    elif [ "$architecture" = "$native" ]; then
        package=$(deploy/scripts/package.sh --lto)
    else
        package=$(deploy/scripts/package.sh --lto --arch "$architecture")
    fi
    cp "$package" $out/

    # The package's program is stripped, and goes into the other two as well.
    files=$work/$architecture
    dpkg-deb --extract "$package" "$files"
    program=$files/usr/bin/hayloft
    glibc=$(readelf --version-info "$program" | grep -o 'GLIBC_2[0-9.]*' | cut -d_ -f2 | sort -V | tail -n 1)
    [ "$(printf '%s\n' "$glibc" $NEWEST_GLIBC | sort -V | tail -n 1)" = $NEWEST_GLIBC ] ||
        fail "The program needs glibc $glibc, so it would not run on Debian 12: build the release there"

    name=hayloft-$version-linux-$architecture
    mkdir "$work/$name"
    cp -P "$files"/usr/bin/* deploy/systemd/*.service deploy/config/*.toml README.md LICENSE-* "$work/$name/"
    tar --create --gzip --owner=0 --group=0 --sort=name --file "$out/$name.tar.gz" --directory "$work" "$name"

    deploy/scripts/image.sh "$program" "$files/stage/image"
    # Docker, Podman and Kubernetes all find these names as `hayloft` and `hayloft:VERSION`.
    names=(docker.io/library/hayloft:{"$version",latest})
    podman build --quiet --pull=never --platform "linux/$architecture" --build-context "build=$files/stage" \
        --file deploy/compose/Containerfile "${names[@]/#/--tag=}" "$files/stage" >/dev/null
    podman save --quiet --format docker-archive --output "$out/$name.image.tar" "${names[@]}"
    python3 deploy/scripts/sbom.py "$architecture" >"$out/$name.cdx.json"
done

mkdir "$work/chart"
cp -r deploy/helm "$work/chart/hayloft"
sed -i "s|^image: .*|image: ${HAYLOFT_PUBLISHED_IMAGE:-hayloft}:$version|" "$work/chart/hayloft/values.yaml"
tar --create --gzip --owner=0 --group=0 --sort=name --file "$out/hayloft-$version.tgz" --directory "$work/chart" hayloft

(cd $out && sha256sum -- * >"$work/SHA256SUMS")
mv "$work/SHA256SUMS" $out/
ls -1 $out/*
