# Builds the image from Raspberry Pi OS, keeps it as an artifact, and follows the README with it. It needs no secret and no
# other workflow, so it also runs in a fork.
name: image

on:
  workflow_dispatch:
  workflow_call:
    inputs:
      for-release:
        description: Build with the profile of a release, and keep the tested files for it
        type: boolean
        default: false
  schedule:
    - cron: "23 4 * * 2"

permissions:
  contents: read

jobs:
  image:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7.0.1
        with:
          persist-credentials: false
      - run: .ci/in-debian make image PROFILE=${{ inputs.for-release && 'dist' || 'release' }}
      # The upload comes first, so that an image that fails the test can be examined.
      - uses: actions/upload-artifact@v7
        with:
          name: image
          path: target/in-debian/image/*.img
          if-no-files-found: error
          overwrite: true
          retention-days: 14
      # A container can neither load modules nor raise this limit.
      - run: sudo modprobe --all overlay br_netfilter vxlan && sudo sysctl fs.inotify.max_user_instances=1024
      - run: .ci/in-debian make test-install IMAGES=download
      - uses: actions/upload-artifact@v7
        if: inputs.for-release
        with:
          name: tested
          path: |
            target/in-debian/image/*.img.zst
            target/in-debian/image/*.txt
            target/in-debian/deb/*.deb
          if-no-files-found: error
          overwrite: true
      - uses: actions/upload-artifact@v7
        if: failure()
        with:
          name: install-logs
          path: target/in-debian/test-output/install
          overwrite: true
