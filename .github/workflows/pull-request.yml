name: Pull request

on:
  pull_request:

permissions:
  contents: read

concurrency:
  group: pull-request-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # push.yml runs the gate.
  package:
    name: Package, site and benchmarks
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: sudo apt-get update && sudo apt-get install --yes postgresql
      - run: npm run pack:check
      - run: npm run docs:build
      - run: npm run bench -- check

  postgres:
    name: PostgreSQL ${{ matrix.version }}
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { version: "14", package: postgresql-14 }
          # In PostgreSQL's own repository, this package depends on the newest release.
          - { version: newest, package: postgresql }
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - name: Install PostgreSQL from its own repository
        env:
          PACKAGE: ${{ matrix.package }}
        run: |
          sudo apt-get remove --yes 'postgresql-[0-9]*'
          sudo /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          sudo apt-get install --yes "$PACKAGE" pgbouncer
          postgres=$(find /usr/lib/postgresql -name postgres -type f)
          "$postgres" --version
          echo "EFFECT_DGEN_POSTGRES=$(dirname "$postgres")" >> "$GITHUB_ENV"
      - run: npm run test:all -- --project postgres
      - run: npm run test:gate -- --project integration test/backend/postgres test/store/userTransaction

  foundationdb:
    name: FoundationDB
    runs-on: ubuntu-24.04
    # On a real cluster, the store suites wait in real time, so they can take hours. This is the highest limit of GitHub.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - name: Install FoundationDB from its official packages
        env:
          VERSION: 7.3.69
        working-directory: ${{ runner.temp }}
        run: |
          for part in clients server; do
            curl --fail --location --remote-name \
              "https://github.com/apple/foundationdb/releases/download/$VERSION/foundationdb-${part}_$VERSION-1_amd64.deb"
          done
          sudo apt-get install --yes ./foundationdb-*.deb
          # The tests start clusters of their own.
          sudo service foundationdb stop
      # These projects exist only if FoundationDB is found, so a failed installation cannot pass as a skip.
      - run: npm run test:all -- --project foundationdb --project foundationdb-hosted
      - run: npm run test:all -- test/backend/foundationdb test/system/linearizability

  runtimes:
    name: Starter on each runtime
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
      - uses: oven-sh/setup-bun@v2
      - uses: denoland/setup-deno@v2
      - uses: ./.github/actions/setup
      - run: npm run check:runtimes -- node bun deno
