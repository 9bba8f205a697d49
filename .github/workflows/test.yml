name: Test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          suite: all
      - run: .ci/run

  # `make test-remainder` needs Debian packages. PostgreSQL comes from conda-forge.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install etcd
        run: |
          brew install etcd
          echo "SYNCPOINT_ETCD=$(brew --prefix)/bin/etcd" >> "$GITHUB_ENV"
      - name: Add the loopback addresses that Linux has by default
        run: |
          sudo ifconfig lo0 alias 127.0.0.2
          sudo ifconfig lo0 alias 127.0.0.3
      - uses: ./.github/actions/setup
        with:
          suite: main
      - run: make test
        env:
          TMPDIR: /private/tmp # the default leaves little room in the path of a Unix socket

  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          suite: docker
      - run: .venv/bin/pytest -m docker tests/integration/docker
