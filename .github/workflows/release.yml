# Builds the files of a release for a tag such as v0.4.0, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  build:
    runs-on: ubuntu-latest
    container:
      # Debian 12, for its glibc. Podman needs the privileges to build an image inside a container.
      image: rust:1.95-bookworm
      options: --privileged
    env:
      STORAGE_DRIVER: vfs
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag names the version
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Install the tools
        run: |
          apt-get update
          apt-get install -y --no-install-recommends podman runc gh dpkg-dev gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          rustup target add aarch64-unknown-linux-gnu
      - run: deploy/scripts/release.sh
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --verify-tag --notes "" target/dist/*
