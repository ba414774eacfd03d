# Runs the parts of .ci/run side by side. docs/testing.md#continuous-integration describes them.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  check:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [lints, rust, simulator, redis, clients, operations]
    # The stages install Debian's packages as root, and use io_uring, namespaces and mounts.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v5
        with:
          node-version: 26
          cache: npm
          cache-dependency-path: tests/*/package-lock.json
        if: matrix.part != 'rust' && matrix.part != 'simulator'
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
        if: matrix.part == 'clients'
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/libraries/go/go.mod
          cache-dependency-path: tests/libraries/go/go.sum
        if: matrix.part == 'clients'
      - uses: mamba-org/setup-micromamba@v2
        id: conda
        with:
          environment-name: tools
          create-args: python=3.15 openjdk=25 gcc=16 gxx=16
          init-shell: none
      - name: Prefer those programs to Debian's older ones
        run: echo "$TOOLS/bin" >>"$GITHUB_PATH"
        env:
          TOOLS: ${{ steps.conda.outputs.environment-path }}
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: .ci/run ${{ matrix.part }}
      - name: Show the time of each stage
        run: cat target/tests-run/times.md >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@v4
        with:
          name: book
          path: target/book/html
        if: matrix.part == 'operations'
      - uses: actions/upload-artifact@v4
        with:
          name: logs-${{ matrix.part }}
          path: target/tests-run/*.log
        if: failure()

  arm:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 60
    # The nodes use io_uring.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: tests/run
      - name: Test the other crates that call the kernel
        run: tests/cargo/test -p allocator && tests/cargo/test -p runtime --lib
      - uses: actions/upload-artifact@v4
        with:
          name: logs-arm
          path: target/tests-run/*.log
        if: failure()

  client:
    name: client on ${{ matrix.system }}
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [macos-15, windows-2025]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: cargo build --locked -p generation-client -p generation-redis-rs --features generation-client/json,generation-client/zstd --lib --examples
