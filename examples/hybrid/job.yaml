# A small language model, sharded over two ranks of this machine. It takes a minute or two on two cores:
#   ./zrun launch examples/hybrid/job.yaml
#   ./zrun launch examples/hybrid/job.yaml -- --strategy ddp
name: hybrid
run: train.py --strategy zero3
nodes: 1
nproc_per_node: 2
checkpoint: {every: 50 steps}
