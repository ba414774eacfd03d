# Runs what takes too long for every change, and checks the dependencies. docs/testing.md#continuous-integration describes it.
name: Weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  long:
    name: ${{ matrix.stages }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        stages: [link-faults, load-over-ssh, memory, autoscale, miri, mutants, crates-alone, aarch64, cargo-install, upgrade, deb, kubernetes, counts, soak, sim, fuzz random-faults, cargo-test http redis apps, setups, libraries]
    # The stages install Debian's packages as root, and use io_uring, namespaces and mounts.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 4g --ulimit memlock=-1
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The stage upgrade builds the earlier releases, and kubernetes installs their charts.
          fetch-depth: 0
      - name: Let root use the checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
        if: matrix.stages == 'libraries'
      - uses: actions/setup-go@v6
        with:
          go-version-file: tests/libraries/go/go.mod
          cache: false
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
      - run: rustup toolchain install nightly --profile minimal --component miri,rust-src
        if: matrix.stages == 'miri'
      # In version 2 of control groups, one that has processes passes no controller on.
      - name: Let the stage kubernetes make control groups
        run: |
          mkdir /sys/fs/cgroup/job
          xargs -rn 1 </sys/fs/cgroup/cgroup.procs >/sys/fs/cgroup/job/cgroup.procs || true
          echo +cpu +cpuset +memory +pids >/sys/fs/cgroup/cgroup.subtree_control
        if: matrix.stages == 'kubernetes'
      - run: tests/run --long ${{ matrix.stages }}
      - uses: actions/upload-artifact@v4
        with:
          name: logs-${{ strategy.job-index }}
          path: target/tests-run/*.log
        if: failure()

  dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: checks
          create-args: cargo-deny=0.19
          init-shell: none
      - run: micromamba run --name checks cargo deny --all-features check --config .config/deny.toml advisories licenses sources
