# `cargo xtask long`: the checks that CI leaves out. This workflow has never run; see docs/testing.md.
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
  long:
    name: ${{ matrix.name }}
    strategy:
      fail-fast: false
      matrix:
        include:
          # The job `packages` builds those with an older glibc.
          - name: default sizes
            arguments: --skip packages --skip systemd
          - name: engine
            arguments: --full crash model faults properties backup-model loom fuzz
          - name: simulator
            arguments: --full sim sim-shards sim-pipelines sim-pipelines-shards sim-long shard-model
          - name: servers
            arguments: --full kill cluster redis redis-shards mistakes full-size churn-cluster soak
          - name: other builds
            arguments: --full compat arm
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      # The earlier releases are built from the history.
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # The runner has Python, Maven, a JDK and the .NET SDK.
      - uses: actions/setup-go@v7
        with:
          go-version: stable
          cache: false
      - run: sudo apt-get -qq update
      - run: sudo apt-get -qq install --yes --no-install-recommends tcl redis-server nginx ruby-sidekiq php-cli php-redis
      # Some checks create namespaces and mount file systems.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo xtask long --internet ${{ matrix.arguments }}
      - if: failure()
        run: tail -n 100 target/long/*.log

  packages:
    uses: ./.github/workflows/packages.yml
