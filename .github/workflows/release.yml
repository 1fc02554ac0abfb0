# Builds the release packages natively on each platform when a tag is pushed. This workflow has not run yet.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  tests:
    uses: ./.github/workflows/test.yml
  packages:
    strategy:
      matrix:
        machine: [ubuntu-24.04, ubuntu-24.04-arm, macos-15]
    runs-on: ${{ matrix.machine }}
    continue-on-error: ${{ matrix.machine == 'macos-15' }} # macOS is only compile-tested
    steps:
      - uses: actions/checkout@v4
      - if: runner.os == 'Linux'
        run: |
          sudo apt-get update
          sudo apt-get install -y buildah mmdebstrap debian-archive-keyring
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 # mmdebstrap and buildah need user namespaces
      - run: make dist
      - if: runner.os == 'Linux'
        run: sudo packaging/try dist
      - run: mv dist/SHA256SUMS "dist/SHA256SUMS-${{ matrix.machine }}" # one file per platform, merged below
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.machine }}
          path: dist
  release:
    needs: [tests, packages]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - run: cat dist/SHA256SUMS-* >dist/SHA256SUMS && rm dist/SHA256SUMS-*
      - run: gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes dist/*
        env:
          GH_TOKEN: ${{ github.token }}
