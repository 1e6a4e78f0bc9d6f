name: daily

on:
  schedule:
    - cron: "0 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # All of .ci/long, with a machine for each of its parts.
  long:
    strategy:
      fail-fast: false
      matrix:
        part: [builds, searches, real, timed]
    runs-on: ubuntu-latest
    timeout-minutes: 360
    # The tests install Debian's packages, mount small file systems and create network namespaces.
    container:
      image: rust:bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - name: Install what the image lacks
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          scripts/install debian python3-pip python3-venv
      # It keeps the compiled dependencies, by the toolchain and Cargo.lock.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          cache-on-failure: true
      - run: .ci/long ${{ matrix.part }}
