"""What a framework's training resumes from. There are three ways:

    managed_state           from zrun's snapshots and checkpoints, which is the ordinary case
    framework_checkpoints   from the checkpoint that the framework wrote in an earlier attempt of the job
    sealed_checkpoints      the same for ZrunCallback and Resumable, which add checksums and seed each step

`source` chooses among them, by the rules in `chooser`. `cache` limits the disk space that zrun's own state takes.
"""
