"""Operator views and actions, shared by the CLI, the HTTP API and the dashboard.

`collect` builds a snapshot of all transactions, `detail` describes one, and `next_action`
explains what will happen to it. `resolve` applies operator decisions. `sagas`, `locks` and `check`
cover sagas, locks and configuration. `roles` says which role may run each action on sagas.

A saga is *parked* if it has stopped and waits for an operator. The *horizon* is defined in
`coordinator.log`.
"""
