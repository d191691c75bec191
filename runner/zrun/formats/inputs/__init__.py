"""The *input record* says which files a job has read and written. Restarts and later launches both go by it.

record.py      stores its entries, and contents.py the text of small inputs
comparison.py  finds the edits that one node has; other_writers.py tells them from the changes of other programs
versions.py    says whether a change of one file is an edit; meaning.py parses the file for that
samples.py     describes a file, however large, by a part of its content
summary.py     says by what a launch recognizes a run
"""
