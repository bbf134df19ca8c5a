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
      - uses: google-github-actions/setup-gcloud@v1
        with:
          service_account_key: ${{ secrets.GCP_SA_KEY }}
      - name: Get GKE credentials
        run: gcloud container clusters get-credentials ryha-ai-cluster --zone us-central1-a
      - name: Its namespace and Service
        run: sed 's/ENVIRONMENT/${{ inputs.environment }}/' k8s/around.yaml | kubectl apply -f -
      - uses: steading/rollout
        with:
          shift: steading/kubernetes
          namespace: ryha-${{ inputs.environment }}
          manifest: k8s/deployment.yaml
          steps: 0 100
      - run: kubectl get services,deployments -n 'ryha-${{ inputs.environment }}' --output wide
