"""The runtime that executes steps and takes over sagas from other processes."""
