name: ci
on:
  push:
    branches: [main]
  pull_request:
jobs:
  linux: # Together, these jobs do what the CI script does without arguments, and three checks of a release.
    strategy:
      fail-fast: false
      matrix:
        targets:
          - test
          - test-slow PART=1/4
          - test-slow PART=2/4
          - test-slow PART=3/4
          - test-slow PART=4/4
          - test-release PART=1/2
          - test-release PART=2/2
          - sim-soak FIRST_SEED=10 SEEDS=2
          - versions-lowest
          - versions-newest
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The upgrade tests take the earlier releases from the history.
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # Root installs the tools, and makes network namespaces and loop devices.
      - run: sudo git config --system --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2 # The CI script installs Valkey with it.
      - run: sudo --preserve-env env "PATH=$PATH" "LD_LIBRARY_PATH=$LD_LIBRARY_PATH" .ci/run ${{ matrix.targets }}
  client: # Only the client and the commands run on the newest Python.
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: |
            3.15
            3.14
      - run: make venv
      - run: SHARDKV_PYTHONS=python3.15 .venv/bin/python -m pytest tests/package/test_package.py
  macos:
    runs-on: macos-14
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip install ".[server]"
      - run: python tests/platforms/tour.py cluster
  windows: # Servers do not run on Windows, so this job has no cluster.
    runs-on: windows-2022
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python -m pip install ".[cli,fast]"
      - run: python tests/platforms/tour.py offline
