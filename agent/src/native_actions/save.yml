name: Save a cache
inputs:
  path: {required: true}
  key: {required: true}
  upload-chunk-size: {}
  enableCrossOsArchive: {default: 'false'}
runs: {using: node24, main: action-cache-save-only}
