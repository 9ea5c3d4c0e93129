name: Newest packages

# Users install without constraints.txt, so any dependency's release can break their first run.
on:
  schedule:
    - cron: "41 4 * * *" # daily
  workflow_dispatch:

permissions:
  contents: read

jobs:
  readme:
    name: The README's installation and commands, on Python ${{ matrix.python }}
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # pip clones this checkout
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: python tests/stress/readme_commands.py
