"""Reads what earlier releases have stored in run directories and journals, and turns it into today's form.

The rest of zrun knows only today's formats and rules. Data is converted as it is read, so reading a run changes none of
its files. The decisions do not import this package. A rank's saved state is converted by `zrun.state.upgrade`.

    replay.py          corrects a journal's replay where it disagrees with the stored facts
    journal_facts.py   what a journal proves under any rules; verdict_facts.py has what its writer has decided
    restoration.py     builds the correcting event from those two
    events.py          journaled events, with failures.py
    wording.py         facts that were stored only as the wording of a message
    spec.py            a stored job, in spec.json, resume.json, slurm.json and the journal
    job_yaml.py        a run's own job.yaml
    timings.py         learned.json
    series.py          series.json
    input_records.py   the sources, results and named files in RUN/audit up to 0.11.0, which a resume also stores
    launch_records.py  command.json and launch-*.json up to 0.4.0, which are digests, and so can only be compared
"""
