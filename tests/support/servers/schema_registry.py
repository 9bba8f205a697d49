"""A schema registry on loopback, which has one Avro schema under the id 1."""

from __future__ import annotations

import io
import json
import struct
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import fastavro

ORDER = {"type": "record", "name": "Order", "fields": [{"name": "account", "type": "string"}]}


def encode_order(account: str, schema_id: int = 1) -> bytes:
    """Return an order in Confluent's wire format."""
    body = io.BytesIO()
    fastavro.schemaless_writer(body, ORDER, {"account": account})
    return struct.pack(">bI", 0, schema_id) + body.getvalue()


@contextmanager
def schema_registry(failures: Sequence[int]) -> Iterator[str]:
    """Yield the URL of a registry that answers its first requests with these statuses."""
    statuses = list(failures)

    class RegistryHandler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if statuses:
                self.send_error(statuses.pop(0))  # in HTML, like a load balancer
            elif self.path.partition("?")[0] == "/schemas/ids/1":
                self._respond(200, {"schema": json.dumps(ORDER)})
            else:
                self._respond(404, {"error_code": 40403, "message": "Schema not found"})

        def _respond(self, status: int, body: object) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

    with HTTPServer(("127.0.0.1", 0), RegistryHandler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
