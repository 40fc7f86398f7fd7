#!/usr/bin/env bash
# Pushes what release.sh has built to a registry: one image for all architectures, and the Helm chart.
#
#   HAYLOFT_PUBLISHED_IMAGE=registry.example.org/you/hayloft deploy/scripts/publish.sh
#
# The image gets the tags VERSION and, unless that is a pre-release, `latest`. The chart goes to IMAGE/charts/hayloft. With REGISTRY_USER and
# REGISTRY_PASSWORD, it signs in first. It needs podman and helm.
set -euo pipefail
cd "$(dirname "$0")/../../target/dist"

image=${HAYLOFT_PUBLISHED_IMAGE:?set it to the name of the image, as for release.sh}
sha256sum --quiet --check SHA256SUMS
chart=$(echo hayloft-*.tgz)
version=$(basename "${chart#hayloft-}" .tgz)
if ! helm show values "$chart" | grep -xF "image: $image:$version" >/dev/null; then
    echo "This release was built for another image name: run release.sh with HAYLOFT_PUBLISHED_IMAGE=$image" >&2
    exit 1
fi

if [ -n "${REGISTRY_USER:-}" ]; then
    podman login --username "$REGISTRY_USER" --password-stdin "${image%%/*}" <<<"${REGISTRY_PASSWORD:?}"
    helm registry login --username "$REGISTRY_USER" --password-stdin "${image%%/*}" <<<"$REGISTRY_PASSWORD"
fi

list=localhost/hayloft-release-$$
podman manifest create $list >/dev/null
trap 'podman manifest rm $list >/dev/null' EXIT
for archive in *.image.tar; do
    podman manifest add $list "docker-archive:$PWD/$archive" >/dev/null
done
podman manifest push --quiet --all $list "docker://$image:$version"
helm push "$chart" "oci://$image/charts"
# Last, so that nobody follows it to half a release.
[[ $version = *-* ]] || podman manifest push --quiet --all $list "docker://$image:latest"
