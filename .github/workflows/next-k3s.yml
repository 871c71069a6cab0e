# Tests K3s' channel `stable`, which new clusters get, and the minor version after it. Their releases appear without a
# commit here. docs/internals/releasing.md says what to do when a job fails.
name: next-k3s

on:
  schedule:
    - cron: "41 4 * * 3"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  flags:
    strategy:
      fail-fast: false
      matrix:
        release: [stable, next]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: |
          # shellcheck disable=SC2016 # the container's shell expands it
          .ci/in-debian sh -ec '
            .ci/setup
            K3S=$(K3S_VERSION=${{ matrix.release }} image/k3s amd64)
            export K3S
            cargo test --workspace --test servers -- --ignored real_k3s::every_flag'

  events:
    strategy:
      fail-fast: false
      matrix:
        release: [stable, next]
        events: [ONLY=upgrade, QUICK=1]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      # A container can neither load modules nor raise this limit.
      - run: sudo modprobe --all overlay br_netfilter vxlan && sudo sysctl fs.inotify.max_user_instances=1024
      - run: .ci/in-debian make test-k3s ${{ matrix.events }} K3S_VERSION=${{ matrix.release }}
