# For a tag such as v0.6.0: builds the release, pushes its image and chart under the repository's name, and publishes its files.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

jobs:
  build:
    runs-on: ubuntu-latest
    container:
      # Debian 12, for its glibc. Podman needs the privileges to build an image inside a container.
      image: rust:1.100-bookworm
      options: --privileged
    defaults:
      run:
        shell: bash
    env:
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag names the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Name the image
        run: echo "HAYLOFT_PUBLISHED_IMAGE=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
      - name: Install the tools
        run: |
          apt-get update
          apt-get install -y --no-install-recommends podman runc gh dpkg-dev gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install Python, which is too old in Debian
        run: |
          micromamba create --yes --quiet --prefix /opt/languages --channel conda-forge python=3.15
          echo /opt/languages/bin >>"$GITHUB_PATH"
      - uses: azure/setup-helm@v4
        with:
          version: v4.2.0
      - run: deploy/scripts/release.sh
      - name: Push the image and the chart
        env:
          REGISTRY_USER: ${{ github.actor }}
          REGISTRY_PASSWORD: ${{ github.token }}
        run: deploy/scripts/publish.sh
      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          version=${GITHUB_REF_NAME#v}
          options=()
          [[ $version != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag "${options[@]}" --notes-file - target/dist/* <<END
          Get the image under the name that the manual uses:

              docker pull $HAYLOFT_PUBLISHED_IMAGE:$version
              docker tag $HAYLOFT_PUBLISHED_IMAGE:$version hayloft

          Or install it in Kubernetes:

              helm install s3 oci://$HAYLOFT_PUBLISHED_IMAGE/charts/hayloft --version $version
          END
