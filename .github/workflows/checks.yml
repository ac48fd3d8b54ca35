# The checks for pushes and pull requests. The release workflow runs them too.
name: Checks

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      release:
        description: Also test the optimized build and the upgrade from the last release.
        type: boolean

permissions:
  contents: read

concurrency:
  group: checks-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

jobs:
  test:
    uses: ./.github/workflows/test-machine.yml
    with:
      commands: |
        .ci/run
        if ${{ inputs.release == true }}; then
          scripts/test --optimized --test e2e slt differential
          scripts/test --upgrade
        fi

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories

  manual:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: cargo install --locked mdbook@0.5.2
      - run: mdbook build
        env:
          SOURCE_URL: ${{ github.server_url }}/${{ github.repository }}/blob/${{ github.sha }}
      - uses: actions/upload-artifact@v4
        with:
          name: manual
          path: target/book

  compose:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      COMPOSE_FILE: deploy/compose.yaml
    steps:
      - uses: actions/checkout@v5
      - run: docker compose build
      - run: docker compose up --detach
      - name: Write at one node, kill it, and read at another
        timeout-minutes: 5
        run: |
          PGPASSWORD=$(docker compose exec -T node1 cat /run/secrets/password)
          export PGPASSWORD PGHOST=127.0.0.1 PGUSER=atoll
          for port in 8080 8081 8082; do
            until curl --fail --silent "http://127.0.0.1:$port/ready"; do sleep 1; done
          done
          psql -p 5433 -c 'CREATE TABLE t AS SELECT generate_series(1, 100) AS id'
          voting="SELECT count(*) FROM atoll.groups WHERE commit_quorum = 2 AND seal_quorum = 2 AND problem IS NULL"
          until [[ $(psql -p 5433 -Atc "$voting") == 3 ]]; do sleep 1; done
          docker compose kill node1
          until [[ $(psql -p 5434 -Atc 'SELECT sum(id) FROM t') == 5050 ]]; do sleep 1; done
      - if: failure()
        run: docker compose logs
