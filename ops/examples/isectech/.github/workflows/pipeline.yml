name: Seven stages

on:
  push:
    branches: [develop, main]

jobs:
  source:
    name: 1 source
    runs-on: ubuntu-latest
    outputs:
      services: ${{ steps.list.outputs.services }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        shell: python3 {0}
        run: |
          import json, os
          all = [{'service': it, 'kind': kind} for kind, names in json.load(open('services.json')).items() for it in names]
          print('services=' + json.dumps(all), file=open(os.environ['GITHUB_OUTPUT'], 'a'))

  prepare:
    name: 2 prepare
    runs-on: ubuntu-latest
    needs: source
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/go-cache
      - name: What the services depend on, built once
        run: cd go && go mod verify && go vet . && go test -cover . && go build -o /dev/null .

  quality:
    name: 3 quality
    runs-on: ubuntu-latest
    needs: prepare
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/go-cache
      - run: cd go && test -z "$(gofmt -l .)" && go vet .
      - run: python3 -m compileall -q python && node --check frontend/server.js
      - name: Tests reach half of the statements
        run: cd go && go test -cover . | awk '{ print } $5 + 0 < 50 { exit 1 }'

  test:
    name: 4 build and test ${{ matrix.service }}
    runs-on: ubuntu-latest
    needs: [source, quality]
    strategy:
      matrix:
        include: ${{ fromJSON(needs.source.outputs.services) }}
    steps:
      - uses: actions/checkout@v4
      - if: matrix.kind == 'go'
        uses: ./.github/actions/go-cache
      - run: scripts/build.sh ${{ matrix.kind }} ${{ matrix.service }} out
      - uses: actions/upload-artifact@v4
        with: {name: '${{ matrix.service }}', path: out}

  image:
    name: 5 image ${{ matrix.service }}
    runs-on: ubuntu-latest
    needs: [source, test]
    strategy:
      matrix:
        include: ${{ fromJSON(needs.source.outputs.services) }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {name: '${{ matrix.service }}', path: out}
      - id: pack
        run: |
          chmod +x out/start
          image=$(python3 scripts/pack.py '${{ vars.REGISTRY }}/${{ matrix.service }}' out ./start)
          echo "image=$image" >> "$GITHUB_OUTPUT"
      - uses: steading/release
        with: {name: '${{ matrix.service }}', image: '${{ steps.pack.outputs.image }}'}

  dev:
    name: 6 dev
    needs: [source, image]
    strategy:
      matrix:
        include: ${{ fromJSON(needs.source.outputs.services) }}
    uses: ./.github/workflows/deploy.yml
    with: {release: '${{ matrix.service }}', environment: dev}

  staging:
    name: 6 staging
    needs: [source, dev]
    if: github.ref == 'refs/heads/main'
    strategy:
      matrix:
        include: ${{ fromJSON(needs.source.outputs.services) }}
    uses: ./.github/workflows/deploy.yml
    with: {release: '${{ matrix.service }}', environment: staging}

  production:
    name: 6 production
    needs: [source, staging]
    strategy:
      matrix:
        include: ${{ fromJSON(needs.source.outputs.services) }}
    uses: ./.github/workflows/deploy.yml
    with: {release: '${{ matrix.service }}', environment: production}

  after:
    name: 7 after
    runs-on: ubuntu-latest
    needs: [source, production]
    steps:
      - name: Each service answers under its own name
        env: {SERVICES: '${{ join(fromJSON(needs.source.outputs.services).*.service, '' '') }}'}
        run: |
          for it in $SERVICES; do
            curl --fail --silent --show-error "${{ vars.CLOUD_RUN }}/at/isectech-production/$it/health" | grep "^$it is well"
          done
