name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The image takes its libraries from this system, and umoci is pinned to Debian 12's.
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Compare the tag with the versions
        run: |
          version=${GITHUB_REF_NAME#v}
          chart=config/deploy/helm/sluice/Chart.yaml
          if ! grep -qxF "version = \"$version\"" Cargo.toml || ! grep -qxF "version: $version" $chart ||
            ! grep -qxF "appVersion: \"$version\"" $chart; then
            echo "Cargo.toml and $chart must have the tag's version, $version"
            exit 1
          fi
      - name: Build
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          make dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  # A job of its own, so that no build script runs with the right to publish.
  publish:
    needs: [ci, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
      - name: Publish the image, the chart and the files
        run: |
          sha256sum --check SHA256SUMS
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          skopeo login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          skopeo copy --digestfile digest "oci-archive:$(echo sluice-*.oci.tar)" "docker://$image:$version"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          helm push "sluice-$version.tgz" "oci://$image/charts"
          {
            echo "Image: \`$image:$version@$(cat digest)\`"
            echo
            echo "Chart: \`oci://$image/charts/sluice\`, version $version. Install it with \`--set image.repository=$image\`."
          } >notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md sluice* SHA256SUMS TOOLCHAIN
