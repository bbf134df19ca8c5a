# stead environment apply environments.yml
# The workflows are GitHub's, unchanged, and name no release: each job is approved for its commit.
- name: dev
- name: staging
  refs: [main]
  approvals: {count: 1, of: [ada, grace, linus]}
- name: production
  refs: [main]
  approvals: {count: 2, of: [ada, grace, linus]}
  wait: 5m
