name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  HYPOTHESIS_PROFILE: ci # the same examples in every run

jobs:
  list-matrix: # noxfile.py defines it
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      sessions: ${{ steps.list.outputs.sessions }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install --constraint constraints.txt nox
      - id: list
        shell: bash # with pipefail
        run: nox --list --json -s matrix | jq --raw-output '"sessions=\(map({session, python}))"' >>"$GITHUB_OUTPUT"

  tests:
    name: ${{ matrix.session }}
    needs: list-matrix
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include: ${{ fromJSON(needs.list-matrix.outputs.sessions) }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install --constraint constraints.txt nox uv
      - run: nox --error-on-missing-interpreters -s "${{ matrix.session }}"

  checks:
    name: ${{ matrix.session }} ${{ matrix.arguments }} (${{ matrix.python }})
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.15", session: lint }
          - { python: "3.15", session: types }
          - { python: "3.15", session: docs }
          - { python: "3.15", session: wheel }
          - { python: "3.15", session: faults, arguments: simulate --seconds 60 }
          - { python: "3.15", session: tests, arguments: -m servers tests/client tests/web/test_killed_workers.py tests/web/test_servers.py }
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: python -m pip install --constraint constraints.txt nox uv
      - run: nox --error-on-missing-interpreters -s ${{ matrix.session }} -- ${{ matrix.arguments }}

  servers:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v2
      - run: micromamba create --yes --prefix "$PWD/.nox/kubernetes" --channel conda-forge kubernetes-server etcd
      - run: npm install --global azurite@3.38.0
      - run: sudo apt-get update && sudo apt-get install --yes pgbouncer prometheus # the runner has Chromium
      - run: python -m pip install --constraint constraints.txt nox uv
      - run: nox -s tests -- servers

  macos:
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install --constraint constraints.txt nox uv
      - run: nox -s tests

  windows: # the tests of `nox -s wine`; the others need packages that Windows lacks, such as uvloop
    runs-on: windows-2025
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install --constraint constraints.txt . pytest pytest-timeout
      - run: python -m pytest --noconftest tests/windows

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: docker build --tag casty-trio .
      - name: A node becomes ready, and ends at SIGTERM
        run: |
          docker run --detach --name node --publish 8558:8558 casty-trio node --system shop --store /data/shop.db
          curl --fail --retry 30 --retry-delay 1 --retry-all-errors http://127.0.0.1:8558/ready
          docker stop node
          test "$(docker wait node)" = 0
      - name: The image of the deploy guide has its dependencies, and runs without root
        run: |
          mkdir -p "$RUNNER_TEMP/program/shop"
          sed -n '/^FROM casty-trio/,/^CMD/p' docs/how-to/deploy.md >"$RUNNER_TEMP/program/Dockerfile"
          echo tenacity >"$RUNNER_TEMP/program/requirements.txt"
          docker build --tag shop "$RUNNER_TEMP/program"
          docker run --entrypoint python shop -c "import casty_trio, os, tenacity; assert os.getuid() == 10001"

  weekly:
    name: ${{ matrix.session }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        session: [dependencies -- newest, dependencies -- development, tests -- long, coverage, faults -- mutants]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: python -m pip install --constraint constraints.txt nox uv
      - run: nox --error-on-missing-interpreters -s ${{ matrix.session }}
