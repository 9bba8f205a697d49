name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}

jobs:
  long:
    runs-on: ubuntu-24.04
    strategy:
      fail-fast: false
      matrix:
        part:
          - models
          - crash
          - crash-asyncpg
          - crash-psycopg2
          - crash-mariadb
          - soak
          - soak-kafka
          - torture
          - released
          - conformance
          - cancellation
          - overlaps
          - postgres
          - orm
          - programs
          - kafka-requests
          - consuming
          - kafka
          - isolation
          - operations
          - other
          - postgres-15
          - mysql
          - crash-mysql
          - etcd-current
          - kafka-3.9
          - kafka-3.6
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          suite: ${{ matrix.part }}
      - run: make test-long PART=${{ matrix.part }}
        timeout-minutes: 60

  # Syncpoint uses private parts of psycopg, SQLAlchemy and Django, which any release may change.
  latest:
    name: latest (${{ matrix.name }})
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: drivers
            tests: "" # the target's default
          - name: orm
            tests: tests/integration/orm tests/integration/django tests/integration/differential
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
        with:
          suite: latest-${{ matrix.name }}
      - run: make test-latest TESTS="${{ matrix.tests }}"
