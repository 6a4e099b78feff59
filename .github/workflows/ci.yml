name: CI

on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:
  schedule:
    - cron: "0 3 * * 1"

permissions:
  contents: read

jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:
        steps: ["", core asan]
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: debian:12
      options: --privileged  # tests mount file systems
    steps:
      - name: Install git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends git ca-certificates
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with: {fetch-depth: 0}  # The linters need the history to tell which lines are new.
      - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          path: ~/.cache/ccache
          key: ccache-${{ strategy.job-index }}-${{ github.sha }}
          restore-keys: ccache-${{ strategy.job-index }}-
      - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        if: matrix.steps == ''
        with:
          path: ~/.cache/agon/tidy
          key: tidy-${{ github.sha }}
          restore-keys: tidy-
      - run: bash .ci/run ${{ matrix.steps }}
        timeout-minutes: 90

  release-check:  # Together, the steps can exceed the six hours that a job may take.
    if: github.event_name == 'schedule' || github.ref_type == 'tag'
    needs: ci
    strategy:
      fail-fast: false
      matrix:
        steps: [fresh bookworm, fresh trixie, fresh testing, fresh rootless, clang tidy, fetch_content, slurm integrations, stress,
                cpu_levels arm cuda, conda_forge wheel, notebook, asan, tsan fuzz, bundle containers]
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: debian:12
      options: --privileged
    steps:
      - name: Install git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends git ca-certificates
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with: {fetch-depth: 0}  # for the step tidy
      - uses: actions/cache/restore@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          path: ~/.cache/ccache
          key: ccache-0-${{ github.sha }}
          restore-keys: ccache-0-
      - run: bash tools/dev/lib/setup.sh build test references venv
      - run: tools/release-check ${{ matrix.steps }}

  systems:  # The README's two commands, on the systems that people have.
    strategy:
      fail-fast: false
      matrix:
        image: ["debian:13", "ubuntu:22.04", "ubuntu:24.04", "ubuntu:26.04", "ubuntu:26.10"]
    runs-on: ubuntu-latest
    timeout-minutes: 120
    container:
      image: ${{ matrix.image }}
      options: --init --shm-size 8g
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - run: tools/install-toolchain
      - run: tools/quickstart
      - run: env -u CI tools/test  # Ubuntu lacks some packages that tests need, so skips are no errors.

  cuda:  # The job ci has no nvcc, and so skips the plugins.
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - name: Compile the CUDA and NCCL plugins
        env:
          AGON_CONDA: "1"
        run: |
          source tools/dev/lib/setup.sh
          set_up_dependencies
          configure_build
          cmake --build build --target agon_cuda agon_nccl  # fails if a plugin was skipped

  release:
    if: startsWith(github.ref, 'refs/tags/v')
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container: debian:12
    steps:
      - name: Install git
        run: |
          apt-get update
          apt-get install -y --no-install-recommends git ca-certificates
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - run: tools/release
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: dist
          path: dist/

  publish:  # Only this job can write or sign, and it runs none of the project's code.
    needs: [ci, release-check, systems, cuda, release]
    runs-on: ubuntu-latest
    timeout-minutes: 30
    permissions:
      contents: write  # to create the release
      id-token: write  # to sign the attestation
      attestations: write  # to store it
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-path: "*"
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" ./* --repo "$GITHUB_REPOSITORY" --verify-tag --title "agon ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/changelog.md)."
