# Runs the basic and merge tiers on every push.
name: CI

on:
  push:
    branches: ["**"]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 150
    container:
      # Tests create network namespaces, and mount file systems.
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes: ["/usr/local/lib/android:/unused"]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - name: Free the 25 GB that the build needs
        run: rm -rf /unused/*
      - name: Install what .ci/run expects
        run: |
          rustup component add rustfmt clippy
          git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install Python and Node.js, which are too old in Debian
        run: |
          micromamba create --yes --quiet --prefix /opt/languages --channel conda-forge python=3.15 nodejs=26
          echo /opt/languages/bin >>"$GITHUB_PATH"
      - run: .ci/run
