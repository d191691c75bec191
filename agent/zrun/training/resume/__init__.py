"""What the frameworks' resumes share. A training resumes in one of three ways:

    own_state               from zrun's snapshots and checkpoints: the ordinary case, which each `driver` runs
    framework_checkpoints   from the checkpoint that the framework wrote in an earlier attempt of the job
    sealed_checkpoints      the same for ZrunCallback and Resumable, which add checksums and seed each step

`chooser` decides among them. zrun's own state includes `reading`, the position in the data, and `attribute_state`, what
the script keeps in `attributes`. `cache` limits the disk space that it takes.
"""
