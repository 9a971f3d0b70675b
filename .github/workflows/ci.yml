name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 50
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # modules require earlier commits
      - run: git switch --create ci # the go command finds commits of branches only
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache-dependency-path: "**/go.sum"
      - run: .ci/run

  oldest-go: # that go.mod allows
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # modules require earlier commits
      - run: git switch --create ci # the go command finds commits of branches only
      - uses: actions/setup-go@v5
        with:
          go-version-file: go.mod
      - run: make test-all PARTS=modules

  release:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # it compares with earlier commits
      - run: git switch --create ci # the go command finds commits of branches only
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache-dependency-path: "**/go.sum"
      - run: make release-check LAST_RELEASE=${{ github.event.pull_request.base.sha || github.event.before }}
