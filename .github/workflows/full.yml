name: Full tier

on:
  schedule:
    - cron: "17 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        part: [core, release, live-1, live-2, standby, restores, clients, searches, versions, packages, kubernetes]
    runs-on: ubuntu-latest
    # A part's budget is 40 minutes. The rest is for building and installing with an empty cache.
    timeout-minutes: 75
    # The tests install from Debian, and create network namespaces and mounts as root.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The rolling upgrade builds an earlier release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: git config --global --add safe.directory "$PWD" && rustup component add clippy rustfmt
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - run: tests/run --full ${{ matrix.part }}
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: ${{ matrix.part }}
          path: |
            target/full
            target/fuzz/*.log
            target/fuzz/*-*
            target/live*/**/*.log
      - name: Keep only Cargo's files for the cache, which would save half of an installation
        run: find target -mindepth 1 -maxdepth 1 ! -name debug ! -name release ! -name '*-linux-gnu' -exec rm -rf {} +

  soak:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - uses: Swatinem/rust-cache@v2
      - run: tests/run --soak 60
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: soak
          path: |
            target/soak
            target/fuzz/*.log
            target/fuzz/*-*
            target/live*/**/*.log
      - name: Keep only Cargo's files for the cache, which would save half of an installation
        run: find target -mindepth 1 -maxdepth 1 ! -name debug ! -name release ! -name '*-linux-gnu' -exec rm -rf {} +

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories

  minimum-rust:
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - uses: Swatinem/rust-cache@v2
      - run: cargo check --workspace --all-targets --locked
