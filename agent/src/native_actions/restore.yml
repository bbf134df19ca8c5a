name: Restore Cache
inputs:
  path: {required: true}
  key: {required: true}
  restore-keys: {}
  enableCrossOsArchive: {default: 'false'}
  fail-on-cache-miss: {default: 'false'}
  lookup-only: {default: 'false'}
runs: {using: node24, main: action-cache-restore-only}
