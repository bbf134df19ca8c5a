name: Deploy to Production

on:
  push:
    branches: [main]
    paths: ['src/**', Dockerfile, 'k8s/**']

env:
  PROJECT_ID: ryha-ai-production

jobs:
  test:
    name: Test
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v3
      - uses: actions/setup-python@v4
        with:
          python-version: '3.11'
      - name: Install dependencies
        run: pip install -r requirements-dev.txt
      - name: Run tests
        run: pytest tests/ --cov=src/ --cov-report=xml
      - name: Run security scan
        run: |
          bandit -r src/
          safety check
      - uses: codecov/codecov-action@v3

  build:
    name: Build and Push Container
    runs-on: ubuntu-latest
    needs: test
    steps:
      - uses: actions/checkout@v3
      - uses: docker/setup-buildx-action@v2
      - uses: google-github-actions/setup-gcloud@v1
        with:
          service_account_key: ${{ secrets.GCP_SA_KEY }}
          project_id: ${{ env.PROJECT_ID }}
      - name: Configure Docker for GCR
        run: gcloud auth configure-docker
      - name: Build and push container image
        id: image
        run: |
          docker buildx build \
            --platform linux/amd64,linux/arm64 \
            --tag gcr.io/$PROJECT_ID/master-orchestrator:$GITHUB_SHA \
            --tag gcr.io/$PROJECT_ID/master-orchestrator:latest \
            --push .
          echo "digest=$(docker image inspect --format '{{ .Id }}' gcr.io/$PROJECT_ID/master-orchestrator:$GITHUB_SHA)" >> $GITHUB_OUTPUT
      # Where the image is really pushed: with the digest of buildx's `--metadata-file`, and without `attach`.
      - uses: steading/release
        with:
          name: master-orchestrator
          image: gcr.io/${{ env.PROJECT_ID }}/master-orchestrator@${{ steps.image.outputs.digest }}
          attach: false

  security-scan:
    name: Container Security Scan
    runs-on: ubuntu-latest
    needs: build
    steps:
      - uses: aquasecurity/trivy-action@master
        with:
          image-ref: gcr.io/${{ env.PROJECT_ID }}/master-orchestrator:${{ github.sha }}
          format: sarif
          output: trivy-results.sarif
      - uses: github/codeql-action/upload-sarif@v2
        with:
          sarif_file: trivy-results.sarif

  dev:
    needs: security-scan
    uses: ./.github/workflows/deploy.yml
    with: {release: master-orchestrator, environment: dev}
    secrets: inherit

  staging:
    needs: dev
    uses: ./.github/workflows/deploy.yml
    with: {release: master-orchestrator, environment: staging}
    secrets: inherit

  production:
    needs: staging
    uses: ./.github/workflows/deploy.yml
    with: {release: master-orchestrator, environment: production}
    secrets: inherit
