# What a cluster needs once, for jobs rendered by `zrun render --to job|jobset|trainjob`: docs/reference/kubernetes.md.
#   kubectl create secret generic zrun-token --from-literal=token=$(openssl rand -hex 32)
#   kubectl apply -k deploy/kubernetes
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - coordinator.yaml
  - service.yaml
  - network-policy.yaml
  - volumes.yaml
images:
  - name: zrun
    newName: zrun
    newTag: latest
labels:
  - pairs:
      app.kubernetes.io/part-of: zrun
