# Runs commands on a machine that is set up for the tests. The other workflows call it.
name: Test machine

on:
  workflow_call:
    inputs:
      commands:
        description: The Bash commands, which run in the root of the repository.
        type: string
        required: true
      findings:
        description: The name of an artifact that keeps the findings of scripts/search.
        type: string

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  run:
    runs-on: ubuntu-24.04
    # The image has the rust-version of Cargo.toml. Some tests create network namespaces and mount file systems.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged --tmpfs /dev/shm:exec,size=8g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      # scripts/test-dependencies.sh installs Node.js 26 and several servers with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - run: cargo install --locked cargo-nextest@0.9.143
      # The same directory as in .ci/run, so that later commands reuse its dependencies.
      - run: echo "CARGO_TARGET_DIR=$HOME/.cache/atoll/target" >>"$GITHUB_ENV"
      - name: Run the commands
        # GitHub cancels a job after six hours, and would then keep no results.
        timeout-minutes: 330
        env:
          ATOLL_TEST_STRICT: 1
          # The machine is used once.
          CARGO_INCREMENTAL: 0
          COMMANDS: ${{ inputs.commands }}
        run: eval "$COMMANDS"
      - if: failure() && inputs.findings != ''
        uses: actions/upload-artifact@v4
        with:
          name: ${{ inputs.findings }}
          path: ${{ env.CARGO_TARGET_DIR }}/search
          retention-days: 30
