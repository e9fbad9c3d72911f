name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

defaults:
  run:
    shell: bash

jobs:
  test:
    name: All tests and the site
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      # Debian packages Chromium, and the multi-machine tests create network namespaces as root.
      image: python:3.14-bookworm
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v5
      - run: .ci/run
      - uses: actions/upload-artifact@v6
        with:
          name: documentation
          path: build/docs/site

  compat:
    name: The ${{ matrix.versions }} Python and PyTorch
    runs-on: ubuntu-latest
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { versions: oldest, python: "3.14" }
          - { versions: newest, python: "3.15" }
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make compat-${{ matrix.versions }} PYTHON=python

  other-systems:
    name: The quick tests on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install -e ".[test]"
      - run: pytest -m "not slow" -ra -n 3 --dist worksteal

  wheel:
    name: The wheel
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make wheel PYTHON=python
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist/offbeat-*
