# The long runs, and the checks that need root, the git history or other services. CI leaves these out.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  cargo:
    name: ${{ matrix.task }}
    strategy:
      fail-fast: false
      matrix:
        task: [long, compat, advisories, arm]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      # compat builds the earlier releases from the history.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.task }}
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: sudo apt-get -qq update && sudo apt-get -qq install --yes --no-install-recommends redis-server
      - run: cargo xtask ${{ matrix.task }}
      # The cache would keep the directories of these tools without their files.
      - run: rm -rf target/tools

  packages:
    uses: ./.github/workflows/packages.yml

  deployment:
    name: ${{ matrix.task }}
    strategy:
      fail-fast: false
      matrix:
        task: [kubernetes, alerts]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: cargo build
      # These create namespaces and mount file systems.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask ${{ matrix.task }} target/debug/firn

  client-examples:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      # The runner has Python, Node.js, Maven, a JDK and the .NET SDK.
      - run: tests/clients/examples.sh
