name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # It also builds the package and the documentation, and tries the wheel without a checkout.
  ci:
    uses: ./.github/workflows/ci.yml

  package:
    name: Publish the package
    needs: ci
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: package
          path: dist
      - name: The tag names the package's version
        run: ls "dist/gossamer-${GITHUB_REF_NAME#v}-py3-none-any.whl"
      - run: >
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag
          --notes "[Changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)"
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}

  documentation:
    name: Publish the documentation
    needs: package
    runs-on: ubuntu-latest
    timeout-minutes: 10
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: documentation
          path: site
      - uses: actions/upload-pages-artifact@v4
        with:
          path: site
      - id: pages
        uses: actions/deploy-pages@v4
