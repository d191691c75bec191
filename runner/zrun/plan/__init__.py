"""`zrun plan`: estimates a job's memory, speed and checkpoint cost.

A plan is made in four stages:

1. model_size.py finds the model's size, from options, from files (model_files.py) or by building it (model_probe.py).
2. inputs.py fills in all other values, from options, earlier runs (past_runs.py) or defaults.
3. result.py applies the formulas of memory.py, communication.py, compute.py, checkpoint.py and ettr.py.
4. table.py formats the result, and launch_check.py compares a job with it.

A *choice* is a sharding strategy with its group size (strategies.py). A *recipe* gives the dtype of each kind of state
(recipe.py). A *unit* is a module that FSDP wraps and gathers as a whole, and the *root* has all other parameters.
"""
