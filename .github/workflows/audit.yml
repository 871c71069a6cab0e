# Checks the dependencies against the published advisories, which change without a commit here.
name: audit

on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      # A later release may need a newer Rust than rust-toolchain.toml has.
      - run: cargo install --locked cargo-deny@0.22.3
      - run: make audit
