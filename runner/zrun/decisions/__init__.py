"""The coordinator's decisions: when a job starts, whether it hangs, what caused a fault, and whether it restarts.

A restarted coordinator rebuilds each job by replaying its journal, so the same events must lead to the same decisions.
The code here is therefore pure: it is given the time and its inputs, and zrun.coordinator carries out what it returns.
Start with job/machine.py.

    job/              the state machine of one job, with its nodes in membership/ and its faults in recovery/
    events.py         that machine's inputs, which are journaled
    actions.py        its outputs
    transitions.py    its stages, and the allowed moves between them
    hang/             finds hangs and stragglers in the ranks' heartbeats
    slowness/         finds slowdowns, long waits for data and slow saves
    root_cause/       tells the failure that ended an attempt from those that followed
    advice/           says what the user can do about a failed job
    scheduling/       shares nodes among jobs, checks them and quarantines bad ones
    views/            turns a job's state into what the commands and the dashboard show
    stop_step.py      agrees on the step at which a node's ranks stop or save
    final_save.py     decides whether a stopping job still has time to save

Five terms recur. An *order* is the state that the coordinator wants a node to be in. A *boot* is the id of one start of
an agent. An incident's *verdict* is its root cause. A *suspicion* is a possible hang, which progress withdraws. A
*launch* begins when a job is submitted or resumed, and its attempts are those after `Job.launched_after`.
"""
