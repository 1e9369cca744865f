name: Set up
description: Installs Node and the dependencies
runs:
  using: composite
  steps:
    - uses: actions/setup-node@v6
      with:
        node-version: 26
        cache: npm
    - run: npm ci --no-audit --no-fund
      shell: bash
