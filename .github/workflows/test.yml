# The logic is in the make targets, which also run without GitHub.
name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7.0.1
      # The system tier runs only as many containers at a time as this limit allows.
      - run: sudo sysctl fs.inotify.max_user_instances=1024
      - run: .ci/in-debian .ci/run

  test-arm64:
    runs-on: ubuntu-24.04-arm
    steps:
      - uses: actions/checkout@v7.0.1
      - run: .ci/in-debian make test-arm64
