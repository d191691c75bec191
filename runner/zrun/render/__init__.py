"""`zrun render`: writes a job as a Slurm script or Kubernetes manifests."""
