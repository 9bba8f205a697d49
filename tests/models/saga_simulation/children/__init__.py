"""A seeded simulation of parent and child sagas, on real coordinators and `Sagas` objects.

The simulation in the enclosing package drives only the state machine. Children, shutdowns and
deploys also involve the engine, the handles and the executor, so this one replaces nothing but the
clock, the sources of randomness and the latency of the in-memory log.
"""
