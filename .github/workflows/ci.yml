name: ci
on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # The tests create namespaces, cgroups and containers.
    container:
      image: rust:1.100-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-node@v6
        with: {node-version: 26}
      - uses: mamba-org/setup-micromamba@v2
      - run: apt-get update && apt-get install --yes iproute2 python3-pip
      - run: rustup component add clippy rustfmt
      - run: .ci/run
