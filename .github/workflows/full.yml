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
        part: [core, live, generated, packaging, chaos]
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The tests install from Debian, and create network namespaces and mounts as root.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The rolling upgrade builds an earlier release.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: tests/run --full ${{ matrix.part }}
