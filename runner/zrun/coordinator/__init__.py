"""The coordinator: it journals events, feeds them to the state machines and carries out their actions.

An agent sees only its own node, so one process must decide for the whole job, and must survive its own crash. The
coordinator turns the agents' reports into events, and journals each before it acts on it. After a crash, it replays the
journal. The decisions themselves are made in zrun.decisions. Start with cluster/cluster.py.

    cluster/            all jobs and nodes, and the pipeline from an event to its actions
    nodes/              each node's latest report and order, its lease and its checks
    jobs/               each job's record, views, charts and run files
    journal/            the log of events, in SQLite or PostgreSQL
    api/                the agents' WebSocket, and the HTTP routes of the command line and the dashboard
    server/             the socket, authentication, and the limits on requests
    main.py             the process, with its config.py and logger.py
    leader.py           assembles the components; loop.py starts their tasks, and final_saves.py delays the exit
    recovery.py         rebuilds the cluster from the journal
    commands.py         checks and journals submissions, and commands such as stop
    timers.py           the periodic checks, which include watchdog.py, slowness.py, stop_deadline.py,
                        quiet_nodes.py and chart_samples.py
    watchdog.py         runs the hang detector, with quick_check.py and suspicions.py
    notifier.py         sends a job's notifications, with webhook.py and launch_messages.py
    embedded.py         the start and end of a coordinator that serves only one job
    follower.py         waits to take over from another coordinator that has the same journal
    archive.py          serves a run directory whose coordinator has gone, with stored_events.py

Some terms recur. An *embedded* coordinator is started by a launch, and ends with its job. An *order* is the state that
a node should reach. A *boot*, or incarnation, is one start of an agent. A *row* is one rank's heartbeat, as packed in a
report. A *sweep* is one round of the periodic checks. `n` is an event's number in the journal. *Machine time* is the
clock of the state machines, and the *silence clock* measures for how long a node has not reported (jobs/clock.py).
"""
