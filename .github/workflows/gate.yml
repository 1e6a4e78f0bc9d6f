name: gate

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  gate:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # The gate installs Debian's packages, mounts small file systems and creates network namespaces.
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
      - run: .ci/run

  # The suites that start the binary, and the scripts, need Linux.
  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup update --no-self-update stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --workspace --no-fail-fast
      - run: cargo clippy --workspace --all-targets --all-features --keep-going -- -D warnings
        if: ${{ !cancelled() }}
