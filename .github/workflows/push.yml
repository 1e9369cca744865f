name: Push

on:
  push:
    branches: ["**"]
  # A push to a fork does not run the workflows of this repository.
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  gate:
    name: Gate
    if: github.event_name != 'pull_request' || github.event.pull_request.head.repo.fork
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        # The gate compares the fixtures of the stored format with their first versions in the history.
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: sudo apt-get update && sudo apt-get install --yes postgresql pgbouncer nginx spin strace
      - run: .ci/run
        env:
          CHROMIUM: /usr/bin/google-chrome

  systems:
    name: Quick tier, SQLite and static checks on ${{ matrix.os }}
    if: github.event_name != 'pull_request' || github.event.pull_request.head.repo.fork
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: npm test
      # PowerShell would remove the "--".
      - run: npm run test:all -- --project sqlite
        shell: bash
      - run: npm run check

  quick:
    name: Quick tier, oldest Effect
    if: github.event_name != 'pull_request' || github.event.pull_request.head.repo.fork
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - name: Install the oldest Effect
        run: |
          oldest=$(npm pkg get peerDependencies.effect | tr -d '"~')
          npm install --no-save {effect,@effect/platform-node,@effect/sql-pg,@effect/vitest}"@$oldest"
      - run: npm run check:types
      - run: npm test
