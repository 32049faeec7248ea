# Builds and tests the packages of each platform, nightly and for a release. What is published comes from no cache.
name: Packages

on:
  workflow_call:

permissions:
  contents: read

jobs:
  packages:
    name: ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # A build on Debian 12 needs glibc 2.34, the most that packaging accepts. One on the runner would need 2.39.
      - if: runner.os == 'Linux'
        run: |
          version=$(sed -n 's/^channel = "\(.*\)"/\1/p' rust-toolchain.toml)
          docker run --rm --user "$(id -u):$(id -g)" --volume "$PWD:/src" --workdir /src "rust:$version-bookworm" \
            cargo build --profile dist --locked --package firn
      - if: runner.os == 'macOS'
        run: cargo build --profile dist --locked --package firn
      # xtask installs the oldest glibc with micromamba.
      - if: runner.os == 'Linux'
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: cargo xtask test-packages target/dist/firn
      - run: cargo xtask release packages target/dist/firn
        env:
          DEB_MAINTAINER: ${{ vars.DEB_MAINTAINER }}
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.runner }}
          path: target/release-files
          if-no-files-found: error
          retention-days: 7
