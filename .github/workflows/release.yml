name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  release:
    needs: ci
    runs-on: ubuntu-24.04
    timeout-minutes: 90 # the image for arm64 is built in an emulator
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade test runs the last release, if .ci/last-release names one
          persist-credentials: false
      - name: Test the upgrade, and build
        run: sudo make upgrade-test dist
      - name: Check that the tag names this version
        run: test -f "dist/keelfs-${GITHUB_REF_NAME#v}.tar.gz"
      - name: Build the image for amd64 and arm64, and start each
        run: |
          sudo apt-get update -qq && sudo apt-get install -qq buildah qemu-user-static
          version=${GITHUB_REF_NAME#v}
          for arch in amd64 arm64; do
            sudo packaging/build-image --platform "linux/$arch" --pull-always --tag "localhost/keelfs:$arch" \
              --label "org.opencontainers.image.version=$version"
            sudo buildah run --isolation chroot "$(sudo buildah from --pull=never --arch "$arch" "localhost/keelfs:$arch")" keelfs --version
          done
          sudo buildah manifest create keelfs-both containers-storage:localhost/keelfs:{amd64,arm64}
          sudo buildah manifest push --all keelfs-both "oci-archive:dist/keelfs-$version-image.tar:localhost/keelfs:$version"
      - name: Publish, with this version's part of the changelog
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { wanted = $2 == version; next } wanted' CHANGELOG.md > "$RUNNER_TEMP/notes.md"
          test -s "$RUNNER_TEMP/notes.md" # the top section is no longer called Unreleased
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file "$RUNNER_TEMP/notes.md" dist/keelfs-*
