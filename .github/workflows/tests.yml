name: Tests

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # Without this, pip takes a CUDA build of several GB, and a hosted runner has no GPU and little disk.
      ZRUN_TORCH_INDEX: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
          cache: pip
          cache-dependency-path: deploy/constraints.txt
      - run: ./tests/run --full
      - name: Unedited Trainer and Lightning scripts survive a kill, a hang and a preemption
        run: |
          python deploy/install.py --extras test,frameworks --no-compile
          .venv/bin/pytest 'tests/stories/test_stories.py::test_story[trainer-chain]' \
            'tests/stories/test_stories.py::test_story[lightning-chain]'
