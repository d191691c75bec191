"""Finds a stalled job's suspects, and decides how long zrun waits for them. Everything here is pure.

A *stall* is a time without progress. It is a *pause* if it ends by itself, and a *hang* if it does not. A stall passes
through these modules in turn:

    observe    observer.py times each rank's progress against its phase's limit (timeouts.py, collective_rate.py).
               gaps.py takes out the time in which zrun did not run, or a tracer held a rank (tracers.py).
    diagnose   culprits.py splits the ranks into culprits and those that wait for them (diagnosis.py), with the help of
               wait_graph.py, mismatches.py, device_stall.py, meetings.py and background.py.
    check      proofs.py and stall_checks.py make a suspicion of that. signs.py weighs it, and roll_call.py words it.
    report     detector.py turns suspicions into events, with the facts that stall_facts.py has derived (stall.py).
    wait       deadline.py says when an unproved stall ends the attempt. It starts from the waits in patience.py and
               collective_timeout.py, and earlier_stalls.py adjusts them to the job's past.

The coordinator runs the first four steps (coordinator/watchdog.py), and the job machine the last
(job/incidents/suspicions.py). The modules named straggler* look for ranks that are merely slow, and end nothing.
"""
