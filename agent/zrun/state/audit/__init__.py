"""Finds reasons why a resumed job may differ from an uninterrupted one, and reports them as resume risks.

`session.Audit` runs the checks of a Session.
"""
