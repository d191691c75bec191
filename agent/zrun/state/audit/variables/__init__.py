"""Finds state in the variables of a Session's loop that the script has not given to the Session.

Each *scan* walks from the variables of the functions that run the loop, and leaves out all that the Session saves.

    audit.py          decides when to scan, and reports
    scopes.py         reads the variables of the running frames
    walk.py           lists the modules, sets of tensors and numbers that they hold
    tensors.py        finds those modules and sets that change, such as an average of the weights
    frameworks.py     does so under Trainer and Lightning
    mapped_memory.py  tells which tensors may be read there
    counters.py       finds the integers that count, and compares them after a resume
    numbers.py        does the same for other numbers, such as a best score
    best_scores.py    keeps a restart that has lost such a score from replacing the best save
    carried.py        decides whether such a number, or a single tensor, is state
    assignments.py    tells from the source how a variable is assigned
    uses.py           tells from the source what it is used for

Values alone cannot show that a count will be reset at step 100, that new tensors were computed from the old ones,
or that a sum is only printed. The source is read for these questions.

A scan changes no variable, keeps no reference to the script's objects, and starts no collective. That of a
Session never waits for a device.
"""
