"""The checks of `zrun doctor`.

node.py judges the facts that were collected on one node, and nodes.py compares several nodes. With `--gpu`, gpu.py
judges the trial jobs of gpu_runs.py, and report.py writes a report that can be published. hooks.py lists the hooks.
"""
