name: train
run: train.py outputs/model
nproc_per_node: 2
