name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-long:
    uses: ./.github/workflows/parts.yml
    with:
      target: test-long
      minutes: 240
