# stead environment apply environments.yml
- name: dev
  workflow: .github/workflows/deploy.yml
- name: staging
  refs: [main]
  after: {dev: 0s}
  workflow: .github/workflows/deploy.yml
- name: production
  refs: [main]
  after: {staging: 0s}
  jobs: [test, security-scan]
  approvals: {count: 2, of: [ada, grace, linus]}
  workflow: .github/workflows/deploy.yml
