"""MicroProfile LRA (long running actions): the wire protocol and the participant side.

`syncpoint.lra` exports the public names.

In this package an *action* is an LRA, and a *coordinator* is the HTTP service that manages it:
Syncpoint's daemon, or another implementation such as Narayana.
"""
