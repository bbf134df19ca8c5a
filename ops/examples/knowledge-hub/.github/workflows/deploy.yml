name: Deploy

# Called with a release of the same run, or by `stead promote` and `stead rollback`.
on:
  workflow_call:
    inputs:
      release: {type: string, required: true}
      environment: {type: string, required: true}
  workflow_dispatch:
    inputs:
      release: {type: string, required: true}
      environment: {type: string, required: true}

jobs:
  deploy:
    runs-on: ubuntu-latest
    environment: ${{ inputs.environment }}
    x-steading:
      release: ${{ inputs.release }}
    steps:
      - uses: actions/checkout@v4
      - id: release
        uses: steading/release/download
      - name: Call the image by its release's digest
        env: {DIGEST: '${{ steps.release.outputs.digest }}'}
        run: |
          docker tag "$(docker load --quiet --input image.tar | sed 's/.*image: //')" "knowledge-hub:${DIGEST#sha256:}"
      - uses: steading/rollout
        with:
          shift: scripts/deploy.sh "hub-$ENVIRONMENT" "$([ "$WEIGHT" = 100 ] && echo "$NEW" || echo "$OLD")"
          check: test "$WEIGHT" = 0 || scripts/smoke-test.sh "hub-$ENVIRONMENT"
          for: 0s
