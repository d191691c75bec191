"""The job file: its fields, and how it is read, checked and written. Start with load.py.

The file is parsed into a tree that keeps each value's place, so that all its mistakes can be reported together, each
with its line. One table of fields then drives the reading, the writing, the JSON schema and the reference page.

    job.py             the JobSpec that results, with the defaults
    fields.py          the table of fields; plan.py has those of `zrun plan`
    field_types/       how each type of value is read and written
    syntax/            YAML, shell words and variables
    spelling.py        rewrites shorthands and other spellings of the fields' names
    overrides.py       applies `--set` and `-e`
    resolve.py         expands variables
    run_translation.py has launchers/ turn a launcher's options in `run` into fields
    host_check.py      checks that the script and the interpreter exist on this machine
    secret_values.py   keeps the values of secrets out of the result
    file_credentials.py keeps credentials out of a stored copy of the text
    effects.py         finds the fields that act only on some kinds of script
    identity/          says when two commands are the same
    write.py           writes a job file; from_command.py makes one from a command line
    schema.py          generates the JSON schema, and docs.py the reference page
"""
