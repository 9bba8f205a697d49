"""MicroProfile LRA (long running actions): the wire protocol and the participant side.

`syncpoint.lra` exports the public names.
"""
