name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    name: ${{ matrix.goal }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        goal: [kubernetes, system, jepsen]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" make ${{ matrix.goal }}
      - if: failure() # a seed repeats the steps, but not their timing
        run: sudo tar --create --gzip --ignore-failed-read --file=logs.tar.gz /var/tmp/keel-system-* jepsen/results
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.goal }}-logs
          path: logs.tar.gz

  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20,
                21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade test runs the last release
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: sudo env "PATH=$PATH" make soak SHARD=${{ matrix.shard }}/${{ strategy.job-total }}
