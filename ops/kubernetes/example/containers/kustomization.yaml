# In the place of `../agents`: the same, with containers for jobs.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../agents]
components: [../../agents/containers]
