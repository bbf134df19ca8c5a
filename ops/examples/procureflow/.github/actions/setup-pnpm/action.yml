name: 'Setup pnpm with caching'
description: 'Setup Node.js, pnpm, and restore/save pnpm cache'
runs:
  using: 'composite'
  steps:
    - uses: actions/setup-node@v4
      with:
        node-version: '26'
    - uses: pnpm/action-setup@v4
      with:
        version: '10.21.0'
    - name: Get pnpm store path
      shell: bash
      run: echo "STORE_PATH=$(pnpm store path --silent)" >> $GITHUB_ENV
    - uses: actions/cache@v4
      with:
        path: ${{ env.STORE_PATH }}
        key: ${{ runner.os }}-pnpm-${{ hashFiles('**/pnpm-lock.yaml') }}
        restore-keys: ${{ runner.os }}-pnpm-
    - shell: bash
      run: pnpm install --frozen-lockfile
