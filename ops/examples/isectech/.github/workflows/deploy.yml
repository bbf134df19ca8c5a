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
    env:
      PROJECT: isectech-${{ inputs.environment }}
      # For the real one: neither of these, but a step before that signs `gcloud` in.
      CLOUDSDK_API_ENDPOINT_OVERRIDES_RUN: ${{ vars.CLOUD_RUN }}
      CLOUDSDK_AUTH_ACCESS_TOKEN: any
    steps:
      - id: release
        uses: steading/release/download
      - name: The first time, the service, as Terraform would make it
        run: |
          curl --silent --show-error --header 'authorization: Bearer any' \
            --data '{"template": {"containers": [{"image": "${{ steps.release.outputs.image }}"}]}}' \
            "${{ vars.CLOUD_RUN }}/v2/projects/$PROJECT/locations/us-central1/services?serviceId=${{ steps.release.outputs.name }}"
      - uses: steading/rollout
        with:
          shift: steading/cloud-run
          project: ${{ env.PROJECT }}
          region: us-central1
          steps: ${{ inputs.environment == 'production' && '10 50 100' || '0 100' }}
          check: curl --fail --silent --show-error "${{ vars.CLOUD_RUN }}/at/$PROJECT/new---$RELEASE/health"
          for: ${{ vars.CHECK_FOR || '60s' }}
          adopt: true
