# Signs the packages of a published release, and deploys install.sh and the apt repository to GitHub Pages.
# release.yml starts this workflow. Start it by hand after a failed deployment, or after a change of the key.
#
# It must run on a branch: Pages reports a second deployment of one commit from a tag as successful, but does not
# serve it (actions/deploy-pages#383).
name: pages

on:
  workflow_dispatch:
    inputs:
      tag:
        description: Tag of the release, such as v0.2.0
        required: true

permissions:
  contents: read

concurrency: pages

jobs:
  deploy:
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      # install.sh must be the one of the release.
      - uses: actions/checkout@v7.0.1
        with:
          ref: refs/tags/${{ inputs.tag }}
          persist-credentials: false
      - run: packaging/github site "$TAG" target/publish
        env:
          GH_TOKEN: ${{ github.token }}
          KEY: ${{ secrets.SIGNING_KEY }}
          TAG: ${{ inputs.tag }}
      - uses: actions/upload-pages-artifact@v5.0.0
        with:
          name: pages-${{ github.run_attempt }}
          path: target/publish
      - id: deployment
        uses: actions/deploy-pages@v5.0.0
        with:
          artifact_name: pages-${{ github.run_attempt }}
