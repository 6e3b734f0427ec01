# Runs the tests without constraints.txt, as users install. The latest releases show a library's change before users
# meet it, and the oldest ones show that the lower bounds in pyproject.toml work.
name: unpinned

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        versions: [latest, lowest]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      UV_TORCH_BACKEND: cpu
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: |
            3.12
            3.15
      - run: .ci/unpinned ${{ matrix.versions }}
      - name: Install from the repository's URL
        if: matrix.versions == 'latest'
        run: build/latest/bin/python -m pytest -m soak tests/docs/test_install.py
        env:
          PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
