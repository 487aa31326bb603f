name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  release:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup update stable
      # No cache: a release is built only from its sources.
      - run: packaging/release "${GITHUB_REF_NAME#v}"
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file target/dist.md target/dist/*
        env:
          GH_TOKEN: ${{ github.token }}
