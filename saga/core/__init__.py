"""The saga state machine and the journal model, without I/O."""
