"""The service `payments` with an extra endpoint that commits a payment locally."""

from __future__ import annotations

from payments import app, coordinator, pay

app.post("/payments/alone", endpoint="alone")(coordinator.transactional(timeout=5)(pay))
