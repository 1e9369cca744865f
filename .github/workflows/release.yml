name: Release

on:
  push:
    branches: [main]

permissions:
  contents: read

concurrency: release

jobs:
  checks:
    if: vars.RELEASE == 'true'
    uses: ./.github/workflows/push.yml

  release:
    needs: checks
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    environment: npm
    permissions:
      contents: write
      pull-requests: write
      # For trusted publishing and provenance.
      id-token: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: npm run pack:check
      - uses: changesets/action@v2
        with:
          version-script: npm run release:version
          publish-script: npx changeset publish
