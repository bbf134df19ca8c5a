name: Build, scan, patch

on:
  push:
    branches: [main]
  schedule:
    - cron: '0 3 * * 1'

env:
  IMAGE: localhost:5000/flask-app

jobs:
  test:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: '3.13'
      - run: pip install -r requirements.txt pytest
      - run: python -m pytest
      # Those that the image gets: whoever runs it needs no index of packages.
      - run: 'pip download -r requirements.txt --dest wheels --only-binary :all: --python-version 3.13'
      - uses: actions/upload-artifact@v4
        with:
          name: wheels
          path: wheels

  image:
    runs-on: ubuntu-latest
    needs: test
    services:
      registry:
        image: registry:2
        ports:
          - 5000:5000
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          name: wheels
          path: wheels
      - run: docker build --tag "$IMAGE:$GITHUB_SHA" .
      - name: Scan
        uses: aquasecurity/trivy-action@0.33.1
        with:
          image-ref: ${{ env.IMAGE }}:${{ github.sha }}
          format: json
          output: report.json
          vuln-type: os
          ignore-unfixed: true
      - name: Patch
        id: patch
        uses: project-copacetic/copa-action@v1
        with:
          image: ${{ env.IMAGE }}:${{ github.sha }}
          image-report: report.json
          patched-tag: ${{ github.sha }}-patched
      - name: Scan again
        uses: aquasecurity/trivy-action@0.33.1
        with:
          image-ref: ${{ steps.patch.outputs.patched-image }}
          format: json
          output: patched.json
      - name: Nothing is left that could be fixed
        run: test "$(grep -c PkgName patched.json)" = 0
      - name: Try the patched image
        run: |
          docker run --detach --name "flask-$GITHUB_RUN_ID" --publish 127.0.0.1::8080 ${{ steps.patch.outputs.patched-image }}
          trap 'docker rm --force "flask-$GITHUB_RUN_ID"' EXIT
          curl --fail --silent --show-error --retry 30 --retry-delay 1 --retry-all-errors \
            "http://$(docker port "flask-$GITHUB_RUN_ID" 8080)/health"
      - name: Push
        run: |
          docker tag ${{ steps.patch.outputs.patched-image }} "$IMAGE:latest"
          for tag in "$GITHUB_SHA" "$GITHUB_SHA-patched" latest; do docker push --quiet "$IMAGE:$tag"; done
          curl --fail --silent --show-error http://localhost:5000/v2/flask-app/tags/list
      - id: pushed
        run: |
          for tag in "$GITHUB_SHA:built" "$GITHUB_SHA-patched:patched"; do
            echo "${tag#*:}=$(docker image inspect --format '{{ index .RepoDigests 0 }}' "$IMAGE:${tag%:*}")" >> "$GITHUB_OUTPUT"
          done
      - id: built
        uses: steading/release
        with: {name: flask-app-unpatched, image: '${{ steps.pushed.outputs.built }}'}
      - uses: steading/release
        with: {name: flask-app, image: '${{ steps.pushed.outputs.patched }}', from: '${{ steps.built.outputs.release }}'}

  dev:
    needs: image
    uses: ./.github/workflows/deploy.yml
    with: {release: flask-app, environment: dev}
    secrets: inherit

  staging:
    needs: dev
    uses: ./.github/workflows/deploy.yml
    with: {release: flask-app, environment: staging}
    secrets: inherit

  production:
    needs: staging
    uses: ./.github/workflows/deploy.yml
    with: {release: flask-app, environment: production}
    secrets: inherit
