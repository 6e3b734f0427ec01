# Builds the four wheels for the workflows that call this one. Each is an artifact named wheel-MACHINE.
name: wheels

on:
  workflow_call:

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        machine: [x86_64, aarch64, x86_64-windows, aarch64-macos]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: make wheels WHEELS=${{ matrix.machine }}
      - uses: actions/upload-artifact@v7
        with:
          name: wheel-${{ matrix.machine }}
          path: dist/*.whl
          if-no-files-found: error
