"""Finds, saves and restores the state that a script keeps in the attributes of its objects.

`attribute_state` is the entry point, and uses three modules:

    survey        finds them, with `attributes`, `class_names` and `fingerprints`
    saver         chooses those to save, with `records` and `unsavable`
    restoration   puts them back, with `markers`, `marker_verdicts` and `edited_script`
"""
