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
      - name: Sign in to the cluster
        env: {CONFIG: '${{ secrets.KUBECONFIG }}'}
        run: |
          (umask 077 && echo "$CONFIG" > "$RUNNER_TEMP/kubeconfig")
          echo "KUBECONFIG=$RUNNER_TEMP/kubeconfig" >> "$GITHUB_ENV"
      - name: The first time, its namespace and Service
        env: {NAMESPACE: 'flask-${{ inputs.environment }}'}
        run: kubectl get namespace "$NAMESPACE" || { kubectl create namespace "$NAMESPACE" && kubectl create -n "$NAMESPACE" -f k8s/service.yaml; }
      - uses: steading/rollout
        with:
          shift: steading/kubernetes
          namespace: flask-${{ inputs.environment }}
          manifest: k8s/deployment.yaml
          steps: 0 100
