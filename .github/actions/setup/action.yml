name: Set up
description: Install Python and the development packages, and restore the cached test servers.

inputs:
  suite:
    description: The name of the job's tests. Each has its own cache, since they need different servers.
    required: true

runs:
  using: composite
  steps:
    - uses: actions/setup-python@v5
      with:
        python-version: "3.15"
        cache: pip
        cache-dependency-path: constraints.txt
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: "25"
    - uses: actions/cache@v4
      with:
        path: ~/.cache/syncpoint
        key: servers-${{ runner.os }}-${{ inputs.suite }}-${{ hashFiles('constraints.txt', 'tests/support/**', '**/jars.txt') }}
        restore-keys: servers-${{ runner.os }}-${{ inputs.suite }}-
    - run: make setup
      shell: bash
