name: Cache
inputs:
  path: {required: true}
  key: {required: true}
  restore-keys: {}
  upload-chunk-size: {}
  enableCrossOsArchive: {default: 'false'}
  fail-on-cache-miss: {default: 'false'}
  lookup-only: {default: 'false'}
  save-always:
    default: 'false'
    deprecationMessage: save-always does not work as intended; use actions/cache/save with an `if` condition instead
runs: {using: node24, main: action-cache-restore, post: action-cache-save, post-if: success()}
