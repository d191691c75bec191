"""What the frameworks' resumes share.

`engine` gives a framework's loop zrun's own snapshots and checkpoints, with `reading` for the position in the data and
`holdings` for what callbacks keep. `cache` limits the disk space that it takes. Where it has no state, `automatic`
resumes from the framework's checkpoint. `exact` serves ZrunCallback and Resumable. The last two get their checkpoint
from `chooser`.
"""
