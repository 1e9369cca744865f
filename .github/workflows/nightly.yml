name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    name: Every test, with a random seed
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: sudo apt-get update && sudo apt-get install --yes postgresql pgbouncer nginx prometheus spin strace
      - run: SEED=random npm run test:all
        env:
          CHROMIUM: /usr/bin/google-chrome

  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: SEED=random npm run test:all -- test/backend/postgres/chaos.nightly.test.ts
        env:
          CHAOS_RUNS: 20

  simulation:
    name: New seeds
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      # Each run continues where the previous one ended. A failure prints the command that replays it.
      - run: npm run simulate -- --seeds 200 --from "$((GITHUB_RUN_NUMBER * 200))"

  newest:
    name: Newest ${{ matrix.effect }} of Effect, and newest pg and TypeScript
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        # The newest release can be outside the supported range. Its result says whether that range can be widened.
        effect: [patch, release]
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: sudo apt-get update && sudo apt-get install --yes postgresql pgbouncer
      - name: Install the newest versions
        env:
          EFFECT: ${{ matrix.effect }}
        run: |
          range=latest
          if [ "$EFFECT" = patch ]; then range=$(npm pkg get peerDependencies.effect | tr -d '"'); fi
          newest=$(npm view "effect@$range" version --json | jq -r '[.] | flatten | .[]' | sort -V | tail -n 1)
          npm install --no-save --force {typescript,pg,@types/pg}@latest {effect,@effect/platform-node,@effect/sql-pg,@effect/vitest}"@$newest"
          test "$(jq -r .version node_modules/effect/package.json)" = "$newest"
      - run: npm run check:types
      - run: npm test
      - run: npm run test:gate -- --project postgres
      - run: npm run test:gate -- --project integration test/backend/postgres test/store/userTransaction
