name: release

on:
  push:
    tags: ["v*"]
  # On a branch, this is a rehearsal: it builds and tests everything, and drafts no release.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm, macos-latest]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - run: rustup update --no-self-update stable
      - run: echo "VERSION=$(cargo pkgid -p triune-node | sed 's/.*@//')" >>"$GITHUB_ENV"
      - name: Check that the tag names this version, and that its formats are kept
        if: github.ref_type == 'tag'
        run: |
          test "$GITHUB_REF_NAME" = "v$VERSION"
          test -d "tests/fixtures/$VERSION"
      - name: Install what the profile-guided optimisation needs
        if: runner.os == 'Linux' && runner.arch == 'X64'
        run: |
          sudo apt-get update
          sudo apt-get install --yes bolt-19 kcat
          echo BOLT=llvm-bolt-19 >>"$GITHUB_ENV"
      - name: Build the archive and the wheel
        run: |
          archive=$(scripts/release)
          wheel=$(scripts/wheel "${archive%.tar.gz}")
          mkdir out
          cp "$archive" "$archive.sha256" "$wheel" out
          cp "${archive%.tar.gz}/sbom.cdx.json" "out/$(basename "$archive" .tar.gz).cdx.json"
          echo "UNPACKED=${archive%.tar.gz}" >>"$GITHUB_ENV"
      - name: Test the wheel in a clean environment
        run: |
          python3 -m venv "$RUNNER_TEMP/venv"
          "$RUNNER_TEMP/venv/bin/pip" install --no-index out/*.whl
          "$RUNNER_TEMP/venv/bin/triune" dev -- python3 tests/deploy/probe.py
      - name: Build and test the image
        if: runner.os == 'Linux'
        run: |
          image=triune:$VERSION
          docker build -f "$UNPACKED/deploy/Containerfile" -t "$image" "$UNPACKED"
          docker compose -f "$UNPACKED/deploy/compose.yaml" up --wait
          REDIS_URL=redis://127.0.0.1:6379 KAFKA_BOOTSTRAP_SERVERS=127.0.0.1:9092 ETCD_ENDPOINTS=127.0.0.1:2379 \
              python3 tests/deploy/probe.py
          cd out
          saved=$(basename "$UNPACKED")-image.tar.gz
          docker save "$image" | gzip >"$saved"
          sha256sum "$saved" >"$saved.sha256"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: out

  # A job of its own, so that the build scripts of dependencies never run with the permission to sign.
  provenance:
    needs: build
    runs-on: ubuntu-latest
    permissions:
      id-token: write
      attestations: write
      artifact-metadata: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: out
          merge-multiple: true
      - name: Sign the SLSA provenance of every file
        id: attest
        uses: actions/attest@v4
        with:
          subject-path: out/*
      - run: cp "${{ steps.attest.outputs.bundle-path }}" provenance.sigstore.json
      - uses: actions/upload-artifact@v4
        with:
          name: provenance
          path: provenance.sigstore.json

  draft:
    needs: provenance
    if: github.ref_type == 'tag'
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: out
          merge-multiple: true
      - name: Draft the release, with its part of the changelog
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { is_wanted = $2 == version; next } is_wanted' CHANGELOG.md >notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes-file notes.md out/*
