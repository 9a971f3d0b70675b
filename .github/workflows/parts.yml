# This workflow runs each part of a target of the Makefile as a job of its own.
name: Parts

on:
  workflow_call:
    inputs:
      target: { type: string, required: true }
      minutes: { type: number, required: true }
      only: { type: string, description: a JSON array of parts to run in place of all }

jobs:
  list:
    runs-on: ubuntu-latest
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          echo "parts=$(make | sed -n 's/^PARTS of ${{ inputs.target }}: *//p' | jq -cR '[splits("[ +]")]')" >>"$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: list
    runs-on: ubuntu-latest
    container: # The servers come from Debian and conda-forge, and some tests need the rights of root.
      image: golang:1.27-bookworm
      # Killed servers need an init process that reaps them. PostgreSQL and Chromium need more shared memory than the default.
      options: --privileged --init --shm-size=1g
    timeout-minutes: ${{ inputs.minutes }}
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(inputs.only || needs.list.outputs.parts) }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # Modules require earlier commits.
      # The checkout belongs to another user, and the go command finds only commits of branches.
      - run: git config --system safe.directory '*' && git switch --create ci
      - if: inputs.target == 'test-long'
        run: integration/services/install.sh bzip2
      - if: inputs.target == 'test-long'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: make ${{ inputs.target }} PARTS=${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: swarm-failures-${{ strategy.job-index }}
          path: /tmp/swarm-failures
          if-no-files-found: ignore
