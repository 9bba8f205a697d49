"""Count and time transactions and sagas, for metrics and the dashboard."""
