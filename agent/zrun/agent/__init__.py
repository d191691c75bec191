"""The node agent: it starts a job's ranks, watches them, and reports to the coordinator.

One agent runs on each node, outside the ranks. The coordinator sends it the desired state of each job. A pure state
machine turns that into actions, and the job's runner carries them out. The ranks run below a separate process, the
shim, which cleans up after them even if the agent dies. Start with decisions/node.py and job/runner.py.

    main.py           the agent's process, with config.py and own_log.py
    node_agent.py     its loop and shutdown, with replies.py, snapshot_protection.py and liveness_file.py
    decisions/        the node's state machine, and the other pure decisions
    job/              carries out the state machine's actions for one job
    launch/           the checks before a launch, the ranks' environment, and their start
    shim/             the process that owns the ranks, their output and their snapshots
    monitor/          reads the ranks' heartbeats, stacks and signs of work
    logs/             turns the ranks' output and metrics into the run directory's files
    host/             reads the node's memory, cgroups, GPUs and networks
    net/              the connections to the coordinator and to other agents
    attempt.py        the open files and monitors of one attempt
    stack_sampler.py  takes the stacks of its quiet ranks
    reporting.py      builds a job's report from the state machine's state
    host_memory.py    keeps what zrun holds within the memory budget
    replication.py    mirrors other nodes' snapshots
    run_storage.py    reaches the run directory without blocking the loop
    notices.py        reads a scheduler's reason for an eviction
    node_command.py   applies this node's own torchrun-style command to the job

The code inside a rank is in zrun.worker, and in the layers that begin with zrun.watch.
"""
