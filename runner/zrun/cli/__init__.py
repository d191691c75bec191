"""The command line. Start with main.py.

commands/       one module for each command; commands/table.py lists them
launcher/       starts or joins a job, and follows it in the terminal
output/         formats jobs, verdicts and events
dashboard/      the read-only server of `zrun dashboard`
housekeeping/   deletes and bundles the files of past runs
takeover.py     the process that runs one launch of a user's command as a job, which takeover_request.py builds
"""
