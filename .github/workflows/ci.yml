name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  UV_SYSTEM_PYTHON: "1"
  UV_TORCH_BACKEND: cpu # saves gigabytes

jobs:
  test:
    name: Python ${{ matrix.python }}, ${{ matrix.dependencies }} dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14"]
        dependencies: [newest]
        include:
          # later Pythons are newer than the lowest versions, which have no wheels for them
          - python: "3.11"
            dependencies: lowest
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: astral-sh/setup-uv@v7
      - name: Install
        run: >
          uv pip install --editable '.[dev]'
          --resolution ${{ matrix.dependencies == 'lowest' && 'lowest-direct' || 'highest' }}
      - run: python -m pytest -n auto --dist loadfile --no-loadscope-reorder

  check:
    name: Lint, types, documentation, package
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: make lint docs
      - name: Build the package
        run: |
          pip install build twine
          python -m build
          twine check --strict dist/*
      - uses: actions/upload-artifact@v4
        with:
          name: package
          path: dist
      - uses: actions/upload-artifact@v4
        with:
          name: documentation
          path: build/docs/site
