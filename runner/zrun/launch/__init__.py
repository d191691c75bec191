"""Turns a job into a run that has started: chooses the run, prepares its directory and starts its supervisor.

The hard part is the choice. A launch that is repeated after a preemption must continue its run, whereas the next member
of a sweep must not. Start with start/embedded.py, and then read choice/. zrun.cli calls this package, and follows the
run in the terminal.

Starting a run:

    start/                  prepares a run here, or submits it to Slurm or to a standing coordinator
    supervisor/             the process that keeps a run's coordinator and agents alive
    code_copies/            gives a job with `copy_code` a copy of its project
    streams/                routes the ranks' output as torchrun would
    runs.py                 finds, creates and locks run directories
    holders.py              finds out whether another launch holds a run, and takes it once none does
    runs_on_volume.py       keeps them inside `checkpoint.dir` if ./runs would end with its container
    moved_runs.py           rewrites the recorded paths of a run that was moved or copied
    slurm_runs.py           ties a run to its Slurm job
    command_form.py         decides whether a command line runs as ranks, as one rank or as a child
    rendezvous.py           reads torchrun's options for several nodes
    node_access.py          gives up on nodes that cannot join

Choosing the run:

    choice/                 the pure decision
    past_runs.py            looks up the facts about an earlier run
    job_file.py             compares a job file with earlier runs; job_file_record.py stores what that needs
    same_command.py         the same for a command, with command_record.py and zrun.spec.identity
    job_changes.py          describes how a job differs from its run's
    repeats/                compares a repeated launch with what its earlier runs have left

The launches below a command, such as the torchrun lines of a shell script:

    command_part.py         names a launch, and decides whether it resumes, starts over or is passed over
    launch_command.py       recognizes it, together with its command
    launch_record.py        stores what its command had given it; launch_environment.py restores that
    finished_launches.py    checks that its saves are still there; launch_output.py does so for its other output
    observer.py             the callbacks through which it learns its run

Other help for commands:

    signal_queue.py         queues signals, which stop_requests.py and task_signals.py turn into requests
    planning.py             gathers the inputs of a plan, which local_plan.py computes
    rollback.py             checks `zrun resume --step`
    replay.py               runs one batch again

Five terms recur. A *sweep* starts one script several times with different settings, and each start is a *member*.
*Twins* are runs with the same identity, so that a repeated command cannot say which of them it means. The *host* of a
launch is the job that runs the command above it. A *guest* is a launch that uses its host's coordinator and agent.
"""
