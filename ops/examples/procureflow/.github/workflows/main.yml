name: Merge to main
on:
  push:
    branches: [main]

jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    permissions:
      contents: read
      id-token: write
      packages: write
      security-events: write
  promote:
    needs: ci
    uses: ./.github/workflows/promote.yml
    permissions:
      id-token: write
    with:
      source-tag: git-${{ github.sha }}
      target-environment: dev
  deploy:
    needs: promote
    uses: ./.github/workflows/deploy.yml
    permissions:
      id-token: write
      contents: read
    with:
      environment: dev
      image-digest: ${{ needs.promote.outputs.promoted-digest }}
      pulumi-stack: dev
    secrets:
      PULUMI_ACCESS_TOKEN: ${{ secrets.PULUMI_ACCESS_TOKEN }}
  promote-staging:
    needs: deploy
    uses: ./.github/workflows/promote.yml
    permissions:
      id-token: write
    with:
      source-tag: git-${{ github.sha }}
      target-environment: staging
  deploy-staging:
    needs: promote-staging
    uses: ./.github/workflows/deploy.yml
    permissions:
      id-token: write
      contents: read
    with:
      environment: staging
      image-digest: ${{ needs.promote-staging.outputs.promoted-digest }}
      pulumi-stack: staging
    secrets:
      PULUMI_ACCESS_TOKEN: ${{ secrets.PULUMI_ACCESS_TOKEN }}
  promote-production:
    needs: deploy-staging
    uses: ./.github/workflows/promote.yml
    permissions:
      id-token: write
    with:
      source-tag: git-${{ github.sha }}
      target-environment: production
  deploy-production:
    needs: promote-production
    uses: ./.github/workflows/deploy.yml
    permissions:
      id-token: write
      contents: read
    with:
      environment: production
      image-digest: ${{ needs.promote-production.outputs.promoted-digest }}
      pulumi-stack: production
    secrets:
      PULUMI_ACCESS_TOKEN: ${{ secrets.PULUMI_ACCESS_TOKEN }}
