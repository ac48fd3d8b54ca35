# Publishes a release when a tag such as v1.2.3 is pushed. The tag must match the version in Cargo.toml, and
# CHANGELOG.md must have a section for it. Nothing is published unless the tests pass and the packages run.
name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

concurrency: release-${{ github.ref }}

defaults:
  run:
    shell: bash

jobs:
  notes:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - name: Check the version
        run: |
          version=$(sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [[ $GITHUB_REF_NAME != "v$version" ]]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but Cargo.toml has version $version."
            exit 1
          fi
      - name: Extract the release notes
        run: |
          # Relative links do not work on a release's page.
          base=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { found = ($2 "" == version); next } found' CHANGELOG.md |
            sed -E "s|\]\(([^):#][^):]*)\)|]($base/\1)|g" >notes.md
          if ! grep -q '[^[:space:]]' notes.md; then
            echo "::error::CHANGELOG.md has no section '## ${GITHUB_REF_NAME#v}'."
            exit 1
          fi
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  test:
    needs: notes
    uses: ./.github/workflows/checks.yml
    with:
      release: true

  build:
    needs: notes
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    # A binary needs at least the glibc that it was built against. Debian 11 has 2.31.
    # The official Rust images no longer include Debian 11, so this is the image that they were based on.
    container: buildpack-deps:bullseye
    env:
      ATOLL_COMMIT: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v5
      - &install-rust
        name: Install Rust
        run: |
          curl --proto '=https' --tlsv1.2 --fail --silent --show-error https://sh.rustup.rs |
            sh -s -- -y --no-modify-path --profile minimal --default-toolchain 1.100
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
      - run: scripts/optimize --build-only linked/atoll
      - uses: actions/upload-artifact@v4
        with:
          name: linked-${{ runner.arch }}
          path: linked/atoll

  # Debian 11 has no BOLT. Optimizing a binary does not change the glibc that it needs.
  optimize:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    container: debian:bookworm
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v4
        with:
          name: linked-${{ runner.arch }}
          path: linked
      - run: apt-get update && apt-get install --yes --no-install-recommends bolt-22 llvm-22 postgresql python3
      - run: scripts/optimize --strip --binary linked/atoll optimized/atoll
      - uses: actions/upload-artifact@v4
        with:
          name: optimized-${{ runner.arch }}
          path: optimized/atoll

  package:
    needs: optimize
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    container: buildpack-deps:bullseye
    steps:
      - uses: actions/checkout@v5
      - *install-rust
      - uses: actions/download-artifact@v4
        with:
          name: optimized-${{ runner.arch }}
          path: optimized
      - run: cargo install --locked cargo-deb@3.8.0
      # An artifact loses its permissions.
      - run: chmod +x optimized/atoll && scripts/package --binary optimized/atoll --output packages
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: packages/
          if-no-files-found: error

  # Runs outside a container, so that the service is started by a real systemd.
  install:
    needs: package
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: packages-${{ runner.arch }}
      - run: sudo apt-get install --yes ./atoll_*.deb
      - run: atoll demo --scale 0.01 --exit
      - name: Start the service, and reinstall the package under it
        run: |
          sudo systemctl enable --now atoll
          PGPASSWORD=$(sudo cat /etc/atoll/password)
          export PGPASSWORD
          atoll sql -c 'CREATE TABLE t (id int PRIMARY KEY)'
          before=$(systemctl show --property MainPID atoll)
          sudo dpkg --install ./atoll_*.deb
          [[ $(systemctl show --property MainPID atoll) != "$before" ]]
          atoll sql -c 'TABLE t'
      - if: failure()
        run: sudo journalctl --unit atoll --no-pager

  image:
    needs: [test, install]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v5
      - name: Build, check and push this architecture's image
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$(dpkg --print-architecture)
          docker build --tag "$image" --build-arg "ATOLL_COMMIT=$GITHUB_SHA" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm --entrypoint atoll "$image" --version
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker push "$image"

  publish:
    needs: image
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v5
      - uses: azure/setup-helm@v4
      - uses: actions/download-artifact@v4
        with:
          name: notes
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: packages
      - run: scripts/package-chart "ghcr.io/${GITHUB_REPOSITORY,,}" packages
      - name: Publish the multi-architecture image and the release
        run: |
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          tags=(--tag "$image:$version")
          options=(--repo "$GITHUB_REPOSITORY" --verify-tag --title "Atoll $version" --notes-file notes.md)
          if [[ $version == *-* ]]; then options+=(--prerelease); else tags+=(--tag "$image:latest"); fi
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx imagetools create "${tags[@]}" "$image:$version-amd64" "$image:$version-arm64"
          gh release create "$GITHUB_REF_NAME" "${options[@]}" packages/*
