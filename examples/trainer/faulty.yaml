name: faulty
run: faulty.py
nproc_per_node: 2
