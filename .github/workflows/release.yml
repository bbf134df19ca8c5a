name: release
on:
  push:
    tags: ['v*']
  workflow_dispatch:

permissions:
  contents: write

jobs:
  archive:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: cargo build --profile dist --locked --package stead

      # The same commit gives the same archive, if the program is the same.
      - name: Pack
        run: |
          stead=${CARGO_TARGET_DIR:-target}/dist/stead
          name=stead-$("$stead" --version | cut -d ' ' -f 2)-linux-$(uname -m)
          mkdir -p archives "$name/completions"
          strip -o "$name/stead" "$stead"
          cp README.md CHANGELOG.md LICENSE "$name"
          cp -r ops/systemd ops/monitoring ops/kubernetes ops/terraform ops/images ops/docs ops/runbooks "$name"
          cp ops/README.md "$name/OPERATING.md"
          for shell in bash fish zsh; do
            "$stead" completions "$shell" > "$name/completions/stead.$shell"
          done
          "$stead" man "$name/man"
          time=$(git log -1 --format=%ct)
          tar --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$time" -c "$name" |
            gzip -n > "archives/$name.tar.gz"
          cd archives && sha256sum *.tar.gz > SHA256SUMS

      - uses: actions/upload-artifact@v4
        with:
          name: archives
          path: archives
      - if: github.ref_type == 'tag'
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes archives/*
