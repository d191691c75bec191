name: Long tests

on:
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      options: ${{ steps.list.outputs.options }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: python
        run: |
          import json, os, tomllib
          with open("tests/tiers.toml", "rb") as tiers, open(os.environ["GITHUB_OUTPUT"], "a") as output:
              shards = [f"--all --shard {name}" for name in tomllib.load(tiers)["shards"]]
              print("options=" + json.dumps([*shards, "--programs", "--kubernetes"]), file=output)

  part:
    needs: parts
    strategy:
      fail-fast: false
      matrix:
        options: ${{ fromJSON(needs.parts.outputs.options) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The tests install Debian's packages, create namespaces and cgroups, and keep snapshots in /dev/shm.
      image: debian:12
      options: --privileged --init --cgroupns host --shm-size 8g
    env:
      ZRUN_TORCH_INDEX: https://download.pytorch.org/whl/cpu
      OPTIONS: ${{ matrix.options }}
      ZRUN_PYTHON: /opt/tests/bin/python
    steps:
      - run: apt-get update && apt-get install -y bzip2 ca-certificates curl g++ git iproute2 procps python3
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: micromamba create -y -p /opt/tests --override-channels -c conda-forge python=3.15
      - run: ./tests/run $OPTIONS

  newest-releases:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      ZRUN_TORCH_INDEX: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: ./tests/newest
