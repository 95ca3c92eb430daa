# This workflow passes actionlint, but has not run yet. The complete checks are those of .ci/run.
name: test
on:
  push:
    branches: [main]
  pull_request:
permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Install the small build of torch for the CPU
        run: |
          make .venv/bin/pip
          .venv/bin/pip install --constraint constraints.txt --index-url https://download.pytorch.org/whl/cpu --no-deps torch
      - run: make test
      - run: make lint
        if: ${{ !cancelled() }}

  quickstart:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install .
      - run: python -m fedsim run quickstart
