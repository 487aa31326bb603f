name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    # The budget is 25 minutes on two cores, with an empty cache.
    timeout-minutes: 35
    # The tests install from Debian, and create network namespaces and mounts as root.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run
      - name: Keep only Cargo's files for the cache, which would save half of an installation
        run: find target -mindepth 1 -maxdepth 1 ! -name debug ! -name release ! -name '*-linux-gnu' -exec rm -rf {} +
