name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

# A new push to a pull request ends the run of the previous one.
concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # The parts of `.ci/run` share no build, so each has a machine and a cache of its own.
  linux:
    name: ${{ matrix.part }} on ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        include:
          - { part: checks, runner: ubuntu-24.04, target: target }
          - { part: loom, runner: ubuntu-24.04, target: target/loom }
          - { part: tests, runner: ubuntu-24.04, target: target }
          - { part: tests, runner: ubuntu-24.04-arm, target: target }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          workspaces: . -> ${{ matrix.target }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      # xtask installs its linters and nextest with micromamba.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.part }}
      # The cache would keep the directories of these tools without their files.
      - run: rm -rf target/tools target/tmp

  macos:
    name: tests on macos-15
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo test --locked --no-fail-fast
      - run: cargo test --locked --no-fail-fast --test command --test server --test cluster --test peer
      # The other tests that race with a timer.
      - run: cargo test --locked --lib --test engine -- --ignored workers_that_claim the_openraft_suite
