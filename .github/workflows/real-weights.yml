# Runs published weights with the wheels on every system. .ci/real-weights has the steps.
name: real weights

on:
  push:
    tags: ["v*"]
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  wheels:
    uses: ./.github/workflows/wheels.yml

  check:
    needs: wheels
    strategy:
      fail-fast: false
      matrix:
        include:
          - { os: ubuntu-24.04, machine: x86_64 }
          - { os: ubuntu-24.04-arm, machine: aarch64 }
          - { os: windows-2022, machine: x86_64-windows }
          - { os: macos-15, machine: aarch64-macos }
    runs-on: ${{ matrix.os }}
    timeout-minutes: 180
    defaults:
      run:
        shell: bash
    env:
      PYTHONUTF8: "1"
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v8
        with:
          name: wheel-${{ matrix.machine }}
          path: dist
      - name: Install llama.cpp
        uses: mamba-org/setup-micromamba@v3
        with:
          environment-name: llama
          create-args: llama.cpp=*=cpu*
          init-shell: none
      - name: Install the wheel
        run: |
          sh .ci/install-torch python -c constraints.txt
          python -m pip install -c constraints.txt dist/*.whl
      - name: Check the models
        run: |
          python .ci/real-weights --llama-perplexity "micromamba run -n llama llama-perplexity" |
            tee -a "$GITHUB_STEP_SUMMARY"
