# Runs both searches for bugs with new seeds. An artifact keeps the logs of the findings.
name: Searches

on:
  schedule:
    - cron: "47 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  search:
    strategy:
      fail-fast: false
      matrix:
        search: [simulator, schedules]
    uses: ./.github/workflows/test-machine.yml
    with:
      # The optimized build may take the rest of the job's time.
      commands: scripts/search --seconds 7200 ${{ matrix.search }}
      findings: ${{ matrix.search }}
