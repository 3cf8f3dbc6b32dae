name: CI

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
  ci:
    # The container is privileged and runs the code of pull requests, so the runner must be a disposable one.
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/previous-release builds an earlier commit. Without it, the upgrade tests are skipped.
          fetch-depth: 0
          persist-credentials: false

      # The builds and the tests' packages need more than the 14 GB that a runner guarantees.
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup

      # The container has no modules for the runner's kernel. Tests that need a missing file system are skipped.
      - name: Load kernel modules
        run: sudo modprobe --all bridge btrfs loop nf_tables overlay sch_netem sch_tbf tun veth xfs || true

      - name: Keep the previous release
        uses: actions/cache@v4
        with:
          path: ${{ runner.temp }}/cache
          key: release-${{ hashFiles('.ci/previous-release') }}

      # The tests make namespaces and cgroups, and start their own Docker daemon, whose containers mount Debian's /usr.
      # That daemon's storage and the tests' files cannot be on the container's overlayfs, so they get volumes.
      - name: Run .ci/run as root on Debian 12
        run: |
          mkdir -m 1777 "$RUNNER_TEMP/tmp"
          docker run --rm --interactive --init --privileged --cgroupns private --shm-size 4g --env container=docker \
            --volume "$PWD:/src" --volume "$RUNNER_TEMP/tmp:/tmp" --volume /var/lib/docker --volume /var/tmp \
            --volume "$RUNNER_TEMP/cache:/root/.cache/homing" --workdir /src rust:1.95-bookworm bash -eu <<'END'
          # A cgroup that has processes cannot give controllers to its children.
          mkdir /sys/fs/cgroup/ci
          echo 1 >/sys/fs/cgroup/ci/cgroup.procs
          echo $$ >/sys/fs/cgroup/ci/cgroup.procs
          echo '+cpu +cpuset +io +memory +pids' >/sys/fs/cgroup/cgroup.subtree_control
          # The checkout belongs to the runner's user.
          git config --global --add safe.directory /src
          rustup component add clippy rustfmt </dev/null
          exec .ci/run </dev/null
          END

      - name: Keep the logs of failed tests
        if: failure()
        run: sudo tar -czf failed-tests.tar.gz --ignore-failed-read target/nextest/default/junit.xml target/debug/failed-tests

      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failed-tests
          path: failed-tests.tar.gz
