name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag names this version, and that its formats are kept
        run: |
          version=$(cargo pkgid -p triune-node | sed 's/.*@//')
          test "$GITHUB_REF_NAME" = "v$version"
          test -d "tests/fixtures/$version"
      - name: Install what the profile-guided optimisation needs
        if: runner.arch == 'X64'
        run: |
          sudo apt-get update
          sudo apt-get install --yes bolt-19 kcat
          echo BOLT=llvm-bolt-19 >>"$GITHUB_ENV"
      - name: Build the archive and the image
        run: |
          archive=$(scripts/release)
          folder=${archive%.tar.gz}
          image=triune:${GITHUB_REF_NAME#v}
          docker build -f "$folder/deploy/Containerfile" -t "$image" "$folder"
          docker run --rm "$image" --version
          mkdir out
          cp "$archive" "$archive.sha256" out
          cd out
          saved=$(basename "$folder")-image.tar.gz
          docker save "$image" | gzip >"$saved"
          sha256sum "$saved" >"$saved.sha256"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: out

  draft:
    needs: build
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
