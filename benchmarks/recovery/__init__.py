"""Takes the same job through the same faults under zrun and its peers. benchmarks/README.md has the method.

__main__.py    the command, which starts one isolated job after the other
launchers.py   each launcher's packages, settings and fault reports
job.py         injects the faults into one job, and times its recoveries
results.py     the cells, and the file that stores their outcomes
report.py      the manual's tables; chart.py draws the README's chart
scripts/       the training scripts
"""
