"""Applications under tracers, which wrap the connections of the drivers."""
