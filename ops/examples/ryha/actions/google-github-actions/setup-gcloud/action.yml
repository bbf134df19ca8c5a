name: setup-gcloud, on this machine
description: Offers a gcloud whose key is the kubeconfig of a cluster
inputs:
  service_account_key: {required: true}
  project_id: {required: false}
runs:
  using: composite
  steps:
    - shell: bash
      env: {KEY: '${{ inputs.service_account_key }}'}
      run: |
        echo "stands for google-github-actions/setup-gcloud - takes the key for a kubeconfig, and asks Google nothing"
        (umask 077 && echo "${KEY:?give the kubeconfig of a cluster as the secret GCP_SA_KEY}" > "$RUNNER_TEMP/gcloud-key")
        echo "KUBECONFIG=$RUNNER_TEMP/kubeconfig" >> "$GITHUB_ENV"
        echo "$GITHUB_ACTION_PATH/bin" >> "$GITHUB_PATH"
