# Stands in for your own command in the guides. Run it in the root of the clone.
torchrun --nproc-per-node 2 examples/trainer/train.py "$@"
