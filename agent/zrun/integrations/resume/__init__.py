"""What the frameworks' resumes share.

`automatic` resumes an unedited script, and `exact` serves ZrunCallback and Resumable. Both get their checkpoint from
`chooser`.
"""
