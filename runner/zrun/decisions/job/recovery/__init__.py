"""Decides what follows a fault: whether the job restarts, what it leaves out, and which work it keeps.

Start at `restart_policy.decide`, which job/end.py calls once an attempt has ended. It tries these parts in turn, and
returns a `Decision` (decision.py):

    1. What the user has asked for
       restart_rules.py    matches `restart.rules`
       requests.py         says whether the job *asks for restarts*, which lifts most of the protections below
    2. Restarts that would do damage
       outside_ranks.py    some ranks of the process group belong to another job
       appends.py          a script without steps would append its rows twice; stages.py knows such lines of a command
    3. Restarts that cost no budget
       outages.py          waits for storage or a server
       option_tries.py     tries the values for the script's resume option
       retry_save.py       saves just before the step that has raised
    4. Whose fault it is
       suspect_nodes.py    a node's: the ranks move
       blame.py            a bug, bad data or chance; lasting_failures.py turns that into the decision. Its evidence is
                           in error_patterns.py, epoch_errors.py, start_errors.py and different_paths.py
       bad_data.py         the data's, with batch_strikes.py, batch_quarantine.py and sample_quarantine.py
    5. The ordinary restart
       budgets.py          allows it while the budget of its class lasts

The other modules serve the time before and after that decision:

    faults.py, container_oom.py       record a fault, and tell what it was
    fatal_risks.py                    says which risks end which kind of start
    spoiled_training.py               knows that the ranks would end, or have ended, a restart that spoils a training
    late_errors.py                    has the ranks end a restart that would repeat a training
    script_saves.py, save_wait.py     follow the script's own saves, and wait for the next one before a stop
    resume_point.py, saved_work.py    say where a restart would begin
    lost_work.py                      counts what a fault has cost
"""
