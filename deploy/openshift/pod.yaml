# A pod template for OpenShift: zrun render --to job job.yaml -- --pod-template deploy/openshift/pod.yaml
spec:
  securityContext: {runAsUser: null, runAsGroup: null, fsGroup: null}
