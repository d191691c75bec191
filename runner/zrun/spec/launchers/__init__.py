"""Translates the command lines of other launchers into job fields. Start with translate.py.

zrun starts the ranks itself, so `run: torchrun --nproc-per-node 8 train.py` has to become `run: train.py` with
`nproc_per_node: 8`. Each launcher has a module, which records what its options mean in a shared `Translation`.
"""
