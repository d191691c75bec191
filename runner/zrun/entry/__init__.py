"""The start-up files, through which zrun enters an interpreter that need not have it installed.

Each folder is an entry for PYTHONPATH, which core/interpreters.py names. No module of zrun imports these files.

    site/          notices a launcher below a command; core/command/injection.py preloads its C library
    upload-site/   only keeps zrun's files out of the uploads of a rank's subprocess
    copy_site/     leads the search path into a job's copy of its project
    rank-path/     provides the package `zrun`, and the script that stands in for a launcher
"""
