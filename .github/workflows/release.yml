# A tag `vVERSION` publishes a release, and then starts pages.yml. docs/internals/releasing.md lists the settings that the
# repository needs. Any job can be run again after a failure.
#
# A run that is started by hand tests and builds the same files, keeps them as an artifact, and publishes nothing.
name: release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Finds in a minute what would otherwise fail after hours of tests. No build script runs beside the key.
  check:
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      pages: read
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: packaging/release --check
      - run: packaging/github check "$GITHUB_REF_NAME"
        if: github.event_name == 'push'
        env:
          GH_TOKEN: ${{ github.token }}
          KEY: ${{ secrets.SIGNING_KEY }}

  test:
    needs: check
    uses: ./.github/workflows/test.yml

  audit:
    needs: check
    uses: ./.github/workflows/audit.yml

  image:
    needs: check
    uses: ./.github/workflows/image.yml
    with:
      for-release: true

  # The image and the installer give new clusters this release.
  test-k3s:
    needs: check
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7.0.1
      # A container can neither load modules nor raise this limit.
      - run: sudo modprobe --all overlay br_netfilter vxlan && sudo sysctl fs.inotify.max_user_instances=1024
      - run: .ci/in-debian make test-k3s QUICK=1 K3S_VERSION=stable

  # These events only report. If the release waited for all of them, a rare failure of any one would usually stop it.
  all-events:
    needs: check
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        # All events together exceed the six hours that a job may take.
        part: [1/3, 2/3, 3/3]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v7.0.1
      - run: sudo modprobe --all overlay br_netfilter vxlan && sudo sysctl fs.inotify.max_user_instances=1024
      - run: .ci/in-debian make test-k3s PART=${{ matrix.part }}

  # A failure here does not hold up the release either.
  next-k3s:
    needs: check
    uses: ./.github/workflows/next-k3s.yml

  release:
    needs: [test, audit, image, test-k3s]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: tested
          path: target/in-debian/tested
      - run: >-
          .ci/in-debian make release TESTED=target/tested
          RELEASE_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - run: packaging/github release "$GITHUB_REF_NAME" target/in-debian/publish/k3s-server-*
        if: github.event_name == 'push'
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/upload-artifact@v7
        if: github.event_name != 'push'
        with:
          name: release
          path: target/in-debian/publish
          if-no-files-found: error
          overwrite: true
          retention-days: 7

  pages:
    needs: release
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions:
      actions: write
    steps:
      - run: gh workflow run pages.yml --repo "$GITHUB_REPOSITORY" --ref "$BRANCH" --field tag="$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}
          BRANCH: ${{ github.event.repository.default_branch }}
