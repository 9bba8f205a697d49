"""The service `stock` with an extra endpoint that commits a reservation locally."""

from __future__ import annotations

from stock import app, coordinator, reserve

app.post("/reservations/alone")(coordinator.transactional(timeout=5)(reserve))
