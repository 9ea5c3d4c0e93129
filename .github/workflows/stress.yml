name: Stress

on:
  schedule:
    - cron: "17 3 * * 1" # Mondays
  workflow_dispatch:

permissions:
  contents: read

env:
  UV_SYSTEM_PYTHON: "1"
  UV_TORCH_BACKEND: cpu # saves gigabytes
  TEST_PACKAGES: pytest pytest-timeout pytest-xdist hypothesis pytorch-lightning
  TRAINER_TESTS: tests/program/test_trainer_losses.py tests/program/test_trainer_order.py

jobs:
  full:
    name: Every case of the test suite
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v7
      - run: uv pip install --editable '.[dev]'
      - run: python -m pytest -n auto --dist loadfile --no-loadscope-reorder --tier full

  # CI's "lowest" job installs the extra `dev`, which needs newer releases than users do.
  oldest:
    name: The oldest supported PyTorch, DeepSpeed and Hugging Face libraries
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v7
      - run: uv pip install --resolution lowest-direct --editable '.[hf,deepspeed]' 'accelerate>=1.0'
      - run: uv pip install $TEST_PACKAGES
      - run: python -m pytest $TRAINER_TESTS tests/program/test_{join,zero_weights}.py
      - run: python -m pytest tests/program/test_zero_state.py --tier full

  beside:
    name: Beside ms-swift, with none of its packages changed
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v7
      - run: uv pip install ms-swift 'deepspeed<0.19' # the tool's own bound
      - run: uv pip freeze > pins.txt
      - run: uv pip install --constraints pins.txt --editable '.[hf,deepspeed]' $TEST_PACKAGES
      - run: python -m pytest $TRAINER_TESTS
      - run: python tests/stress/attached_swift.py

  demo:
    name: The demo, with only the packages that it installs
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make demo

  stress:
    name: ${{ matrix.check }}
    runs-on: ubuntu-latest
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        # Shorter forms of the stress tests in CONTRIBUTING.md.
        check:
          - fault_plans.py --seeds 0-1999
          - fault_plans.py --seeds 0-499 --slow
          - fault_plans.py --seeds 0-499 --faulty
          - fault_plans.py --seeds 0-999 --progress
          - model_plans.py marks --seeds 0-999
          - model_plans.py marks --seeds 0-199 --method factored_gossip
          - model_plans.py marks --seeds 0-199 --method gasloc
          - model_plans.py marks --seeds 0-199 --method local_mixvr
          - model_plans.py hosts --seeds 0-999
          - model_plans.py pauses --seeds 0-299
          - model_plans.py losses --seeds 0-29
          - model_plans.py ends
          - decoupled_soak.py plans --seeds 300
          - decoupled_soak.py logs --seeds 300
          - kill_everything.py --method diloco --kills 50
          - kill_everything.py --method decoupled_diloco --kills 50
          - data_order.py
          - stream_shards.py datasets webdataset
          - soak.py --rounds 1000 --kill-every 20
          - attached_trl.py
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: astral-sh/setup-uv@v7
      - run: uv pip install --editable '.[dev]'
      - run: python tests/stress/${{ matrix.check }}
