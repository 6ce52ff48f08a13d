name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check the bundled libraries for known vulnerabilities
        run: |
          for lock in requirements/{deb,image}.lock; do
            pipx run 'pip-audit==2.*' --strict --disable-pip --require-hashes --requirement "$lock"
          done
      - name: List the bundled libraries
        run: |
          for kind in deb image; do
            pipx run --spec 'cyclonedx-bom==7.*' cyclonedx-py requirements "requirements/$kind.lock" \
              --output-reproducible --output-file "keelfs-$kind-components.cdx.json"
          done
      - uses: actions/upload-artifact@v4
        with:
          name: components
          path: "*.cdx.json"

  release:
    needs: [ci, audit]
    runs-on: ubuntu-24.04
    timeout-minutes: 120 # the image for arm64 is built in an emulator
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade test runs the last release, if .ci/last-release names one
          persist-credentials: false
      - name: Test the upgrade, and build the release
        run: sudo env "PATH=$PATH" make upgrade-test wheel chart
      - name: Check that the tag names this version
        run: test -f "dist/keelfs-${GITHUB_REF_NAME#v}.tar.gz"
      - name: Build the package on Debian 12
        run: |
          docker run --rm --volume "$PWD:/source" --workdir /source --env "SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)" debian:12 sh -ec '
            apt-get update -qq
            apt-get install -qq --no-install-recommends binutils ca-certificates lintian python3-venv
            packaging/build-deb dist/*.whl dist
            lintian --fail-on=error dist/*.deb'
      - name: Test the package on machines with systemd
        run: |
          sudo make setup-packages
          sudo apt-get install -qq debian-archive-keyring
          sudo env "KEELFS_TEST_PACKAGE=$(realpath dist/*.deb)" .venv/bin/python -m pytest tests/packages -k 'not lintian'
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
      - run: sudo chown -R "$USER" dist
      - uses: actions/download-artifact@v4
        with:
          name: components
          path: dist
      - name: Write the checksums
        working-directory: dist
        run: sha256sum keelfs* > SHA256SUMS
      - name: Publish, with this version's part of the changelog
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          awk -v version="${GITHUB_REF_NAME#v}" '/^## / { wanted = $2 == version; next } wanted' CHANGELOG.md > "$RUNNER_TEMP/notes.md"
          test -s "$RUNNER_TEMP/notes.md" # fails if the top section is still called Unreleased
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file "$RUNNER_TEMP/notes.md" dist/*
