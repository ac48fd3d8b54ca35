# The tests that take too long for each change: the long tier, and the upgrades from the last release.
name: Long tests

on:
  schedule:
    - cron: "23 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    strategy:
      fail-fast: false
      matrix:
        part:
          - tests --shard 1/4
          - tests --shard 2/4
          - tests --shard 3/4
          - tests --shard 4/4
          - mysql
          - mysql9
          - postgres18
    uses: ./.github/workflows/test-machine.yml
    with:
      commands: scripts/test --long --part ${{ matrix.part }}

  upgrade:
    uses: ./.github/workflows/test-machine.yml
    with:
      commands: scripts/test --upgrade
