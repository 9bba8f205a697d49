"""Import path of release 0.1.0."""

from syncpoint.former import alias_module

alias_module(__name__, "syncpoint.saga.definition.step")
