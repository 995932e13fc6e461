# Attaches the wheel and the Windows installer of a tag to a draft release. After editing this file, check it with actionlint.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    uses: ./.github/workflows/build.yml

  draft:
    name: Draft the release
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - name: Check that the tag names the version
        run: test -f "trimaran-${GITHUB_REF_NAME#v}-py3-none-any.whl"
      - run: sha256sum -- *.whl *.exe > SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Trimaran ${GITHUB_REF_NAME#v}"
          --notes "See CHANGELOG.md. Windows is experimental, and tested only under Wine." ./*.whl ./*.exe SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
