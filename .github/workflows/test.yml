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
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          python: ${{ matrix.python }}
          suite: all-${{ matrix.python }}
      - run: .ci/run

  long:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.14"]
        part:
          - models
          - crash
          - crash-asyncpg
          - crash-psycopg2
          - crash-mariadb
          - soak
          - torture
          - released
          - conformance
          - postgres
          - orm
          - kafka
          - operations
          - other
          - postgres-15
          - mysql
          - crash-mysql
          - etcd-current
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          python: ${{ matrix.python }}
          suite: ${{ matrix.part }}
      - run: make test-long PART=${{ matrix.part }}
        timeout-minutes: 30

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
