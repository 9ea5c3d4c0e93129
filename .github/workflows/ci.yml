name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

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
    name: The ${{ matrix.dependencies }} dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        dependencies: [newest, lowest]
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v7
      - name: Install
        run: >
          uv pip install --editable '.[dev]'
          --resolution ${{ matrix.dependencies == 'lowest' && 'lowest-direct' || 'highest' }}
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends prometheus openssh-server rsync iproute2
      - run: python -m pytest -n auto --dist loadfile --no-loadscope-reorder
      - run: python -m pytest -n auto --dist loadfile --no-loadscope-reorder --tier extended
      - name: Launch over SSH, as root for the network namespaces
        run: sudo "$(command -v python)" -m pytest tests/launch/test_over_ssh.py tests/launch/test_rented_hosts.py

  macos:
    name: macOS
    runs-on: macos-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v7
      - run: uv pip install --editable '.[dev]'
      - run: gossamer doctor
      - run: gossamer launch cluster --workers 2 --rounds 3
      - run: python -m pytest -n auto --dist loadfile --no-loadscope-reorder --tier ci -m 'not processes'

  check:
    name: Lint, types, documentation, package
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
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

  # Without a checkout, so that a file that the wheel lacks is not found in the sources.
  wheel:
    name: Install and run the wheel
    needs: check
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: package
          path: dist
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: astral-sh/setup-uv@v7
      - name: Without extras
        run: |
          uv pip install dist/*.whl
          gossamer doctor
          gossamer train digits --out runs/digits
      - name: With real processes and reports
        run: |
          wheels=(dist/*.whl)
          uv pip install "${wheels[0]}[cluster,plot]"
          gossamer launch cluster --workers 2 --rounds 3 --out runs/cluster
          gossamer report runs/cluster --out report.html
          test -s report.html
