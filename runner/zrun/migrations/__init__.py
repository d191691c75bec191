"""Reads what earlier releases have stored in run directories and journals, and turns it into today's form.

The rest of zrun knows only today's formats and rules. Data is converted as it is read, so reading a run changes none of
its files. The decisions do not import this package. A rank's saved state is converted by `zrun.state.upgrade`.
"""
