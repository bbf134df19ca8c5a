name: Enterprise CI/CD

on:
  push:
    branches: [main, develop, 'feature/*']
  pull_request:
    branches: [main, develop]

env:
  IMAGE: knowledge-hub:${{ github.sha }}
  PYTHON_VERSION: '3.13'

jobs:
  security-scan:
    name: Security scan
    runs-on: ubuntu-latest
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ env.PYTHON_VERSION }}
      - name: Known vulnerabilities
        uses: aquasecurity/trivy-action@master
        with:
          scan-type: fs
          scan-ref: .
          format: sarif
          output: trivy-results.sarif
      - uses: github/codeql-action/upload-sarif@v3
        with:
          sarif_file: trivy-results.sarif
      - name: Dangerous code
        run: |
          pip install bandit==1.9.4
          bandit -r hub -f json -o bandit-report.json
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: security-reports
          path: |
            trivy-results.sarif
            bandit-report.json

  testing-suite:
    name: Tests for ${{ matrix.os }}, Python ${{ matrix.python-version }}
    # Also for the leg of Windows: GitHub has services on Linux alone.
    runs-on: ubuntu-latest
    needs: security-scan
    strategy:
      matrix:
        python-version: ['3.13']
        os: [ubuntu-latest, windows-latest]
    services:
      postgres:
        image: postgres:15
        env:
          POSTGRES_PASSWORD: postgres
          POSTGRES_DB: test_db
        ports:
          - 5432:5432
        options: >-
          --health-cmd pg_isready
          --health-interval 10s
          --health-timeout 5s
          --health-retries 5
      redis:
        image: redis:7-alpine
        ports:
          - 6379:6379
        options: >-
          --health-cmd "redis-cli ping"
          --health-interval 10s
          --health-timeout 5s
          --health-retries 5
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python-version }}
          cache: pip
      - run: pip install -r requirements-dev.txt
      - name: Unit tests
        run: python -m pytest tests/unit --cov=hub
      - name: Integration tests
        run: python -m pytest tests/integration --cov=hub --cov-append --cov-report=term --cov-report=xml
        env:
          DATABASE_URL: postgresql://postgres:postgres@localhost:5432/test_db
          REDIS_URL: redis://localhost:6379
      - uses: actions/upload-artifact@v4
        with:
          name: coverage-${{ matrix.os }}-${{ matrix.python-version }}
          path: coverage.xml
      - uses: codecov/codecov-action@v5
        with:
          files: coverage.xml
          flags: ${{ matrix.os }}

  docker-build:
    name: Image
    runs-on: ubuntu-latest
    needs: [testing-suite, security-scan]
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: docker build --tag "$IMAGE" .
      - name: Known vulnerabilities
        uses: aquasecurity/trivy-action@master
        with:
          image-ref: ${{ env.IMAGE }}
          severity: CRITICAL,HIGH
          exit-code: 1
      - run: docker save --output image.tar "$IMAGE"
      - uses: steading/release
        with: {name: hub, path: image.tar}

  quality-gates:
    name: Quality gates
    runs-on: ubuntu-latest
    needs: testing-suite
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: coverage-ubuntu-latest-3.13
      - name: Tests reach 80% of the lines
        shell: python3 {0}
        run: |
          import sys
          from xml.etree import ElementTree
          rate = float(ElementTree.parse('coverage.xml').getroot().get('line-rate'))
          print(f'{rate:.1%} of the lines')
          sys.exit(rate < 0.8)

  dev:
    needs: docker-build
    uses: ./.github/workflows/deploy.yml
    with: {release: hub, environment: dev}
    secrets: inherit

  staging:
    needs: dev
    if: github.ref == 'refs/heads/main'
    uses: ./.github/workflows/deploy.yml
    with: {release: hub, environment: staging}
    secrets: inherit

  production:
    needs: [staging, quality-gates]
    if: github.ref == 'refs/heads/main'
    uses: ./.github/workflows/deploy.yml
    with: {release: hub, environment: production}
    secrets: inherit
