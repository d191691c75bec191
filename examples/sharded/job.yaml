# A sharded Trainer job on two nodes of a Slurm cluster, with one rank for each GPU:
#   zrun launch --on slurm examples/sharded/job.yaml
name: sharded
run: train.py
nodes: 2
resources: {gpus: 1}
slurm: {time: 4h}
