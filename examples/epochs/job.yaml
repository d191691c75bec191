name: epochs
nproc_per_node: 2
run: train.py
checkpoint: {every: 1 epoch}
