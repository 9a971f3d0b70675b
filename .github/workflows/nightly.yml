name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-latest
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          echo "names=$(make | sed -n 's/^PARTS of test-long: //p' | jq -cR 'split(" ")')" >>"$GITHUB_OUTPUT"

  long:
    needs: parts
    runs-on: ubuntu-latest
    container: # Vitess and Galera come from Debian and conda-forge, and some tests need the rights of root.
      image: golang:bookworm
      options: --privileged --init --shm-size=1g
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # modules require earlier commits
      - run: git config --system safe.directory '*' && git switch --create ci # the go command finds commits of branches only
      - run: integration/services/install.sh bzip2
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: make test-long PARTS=${{ matrix.part }}
