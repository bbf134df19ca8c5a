name: ci
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  CARGO_TERM_COLOR: never
  # One target directory for all jobs of a machine: a job that finds what another has
  # compiled does not compile it again. Where every job has its own machine it changes nothing.
  CARGO_TARGET_DIR: /tmp/steading-ci-target

jobs:
  format:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: cargo fmt --all --check

  clippy:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: cargo clippy --workspace --all-targets -- -D warnings

  test:
    needs: format
    runs-on: ubuntu-latest
    strategy:
      fail-fast: false
      matrix:
        crate:
          - steading-base
          - steading-model
          - steading-core
          - steading-pipeline
          - steading-proto
          - steading-cas
          - steading-coordinator
          - steading-agent
          - stead
          - steading-protocol-tests
    steps:
      - uses: actions/checkout@v4
      - name: Test ${{ matrix.crate }}
        run: cargo test --package ${{ matrix.crate }}

  build:
    needs: [clippy, test]
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: cargo build --package stead
      - run: $CARGO_TARGET_DIR/debug/stead --version
