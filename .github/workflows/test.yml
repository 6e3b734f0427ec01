name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, windows-2022, macos-15]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 60
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - name: Install torch without CUDA
        if: runner.os == 'Linux'
        run: python -m pip install -c constraints.txt --extra-index-url https://download.pytorch.org/whl/cpu torch
      - name: Install meshmoe
        run: python -m pip install -c constraints.txt -e ".[dev,docs]"
      - name: Self-test
        run: meshmoe doctor --self-test
      - name: Default test suite
        if: runner.os == 'Linux'
        run: python -m pytest -n auto --dist loadgroup
      - name: Tests that depend on the operating system
        if: runner.os != 'Linux'
        run: grep -v '^#' tests/system/portable.txt | xargs python -m pytest
