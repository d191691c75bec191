"""The agent's decisions. This package is pure: it reads no clock, opens no file and starts no process.

Start with node.py, whose NodeMachine turns the events of events.py into the actions of actions.py. Its state is in
state.py and attempt/, with one record per rank from rank.py. After every event, it calls the `drive_*` functions of
start.py, finish.py, stop.py and others. Each examines the state, and appends the actions that are due to
`state.pending_actions`.

The agent consults the rest directly: partition.py about its lease, memory_budget.py about host memory, growth/ about
leaks, mirror_pace.py and mirror_placement.py about mirrors, and pace.py about how often to poll.
"""
