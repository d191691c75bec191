"""The *input record* says which files a job has read and written. Restarts and later launches both go by it.

record.py   stores its entries
summary.py  says what a launch needs to know of them
samples.py  describes a file that the command names, however large, by a part of its content
"""
