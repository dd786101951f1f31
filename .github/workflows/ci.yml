name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 40
    container:
      image: python:3.11-bookworm
      # the tests keep their stores in /dev/shm
      options: --init --shm-size 4g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # upgrade tests run a released commit
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  # the image above has no Python 3.13, so .ci/run skips these tests there
  tls:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    container:
      image: python:3.13-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: .ci/tls
