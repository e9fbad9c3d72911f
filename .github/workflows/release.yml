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
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
      # The file names hold the package's version, so this fails if the tag has another.
      - run: >-
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md."
          "offbeat-${GITHUB_REF_NAME#v}.tar.gz" "offbeat-${GITHUB_REF_NAME#v}"-*.whl
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
