"""The service `stock` with an extra endpoint that commits a reservation locally."""

from __future__ import annotations

from stock import app, coordinator, post_reservation

app.post("/reservations/alone")(coordinator.transactional(timeout=5)(post_reservation))
