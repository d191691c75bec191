# A pod template for InfiniBand or RoCE: zrun render --to job job.yaml -- --pod-template deploy/rdma-pod.yaml
# The nodes' container runtime must allow locked memory without a limit. See docs/reference/kubernetes.md.
spec:
  containers:
    - resources:
        limits:
          rdma/ib: 1  # your device plugin's name for it, which `kubectl describe node` shows
      env:
        - name: NCCL_NET  # fail without RDMA, instead of falling back to TCP
          value: IB
