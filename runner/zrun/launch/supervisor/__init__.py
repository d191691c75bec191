"""The detached process that starts a job's coordinator and agents, and restarts them. Start with supervision.py.

supervision.py   the loop; files.py has its lock and its other files
run_lease.py     the leases by which other machines see that the run is live
main.py          the supervisor as a process; guest.py is the same as a thread, for a launch below a command
start.py         how a command starts it; replacement.py starts another if it dies
backend.py       how the agents are started; ssh.py and ssh_agents.py do that over ssh
process.py       one supervised process; restart.py, crash_loop.py and waking.py keep it going
slurm_job.py     the enclosing Slurm job; time_limit.py, lost_nodes.py and batch_host.py watch its time and nodes
pid1.py          an init, for zrun as a container's first process
"""
