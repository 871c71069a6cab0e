# A tag publishes. The repository needs the secret SIGNING_KEY (`gpg --armor --export-secret-keys`), and Pages with the
# source "GitHub Actions", whose environment `github-pages` allows tags `v*`.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  test-k3s:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - run: .ci/in-debian make test-k3s

  release:
    needs: [test, test-k3s]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      pages: write
      id-token: write
    environment: github-pages
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: pages
        uses: actions/configure-pages@v5
      # With the image on Raspberry Pi OS, as `make image` builds it. No build script runs beside the key.
      - run: .ci/in-debian make release TAG="$GITHUB_REF_NAME" RELEASE_URL="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
      - env:
          KEY: ${{ secrets.SIGNING_KEY }}
          URL: ${{ steps.pages.outputs.base_url }}
        run: |
          (umask 077 && printenv KEY >"$RUNNER_TEMP/key")
          sudo make repository SIGNING_KEY="$RUNNER_TEMP/key" REPOSITORY_URL="$URL"
      # The image is too large for Pages.
      - run: sudo mv target/publish/k3s-server-* target/page
      - env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file target/page/NOTES.md target/page/*
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/publish
      - uses: actions/deploy-pages@v4
