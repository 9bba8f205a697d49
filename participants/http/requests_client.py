"""A `requests` transport adapter that propagates the current transaction.

urllib3 would repeat a request below the adapter, with the same call id, and discard the earlier
responses with their votes. The adapter therefore applies the `Retry` itself.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Any

import requests
import urllib3
from requests.adapters import BaseAdapter, HTTPAdapter
from urllib3.exceptions import ConnectTimeoutError, HTTPError, MaxRetryError

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.transaction.context import active_transaction

from .calls import Caller
from .messages import VOTES_HEADER

if TYPE_CHECKING:
    from .participant import Services


class TransactionAdapter(BaseAdapter):
    """Adapter for `requests.Session`, created by `Services.blocking.requests_adapter`."""

    def __init__(
        self, services: Services, inner: BaseAdapter | None, max_retries: urllib3.Retry | int
    ) -> None:
        super().__init__()
        if isinstance(inner, HTTPAdapter) and inner.max_retries.total != 0:
            raise ConfigurationError(
                f"the inner adapter has max_retries={inner.max_retries!r}, which would hide "
                "responses and their votes: pass max_retries to requests_adapter() instead"
            )
        self._caller = Caller(
            services,
            attrgetter("status_code"),
            requests.Response.close,
            lambda error: not isinstance(_cause(error), ConnectTimeoutError),  # also a refusal
        )
        self._inner = inner or HTTPAdapter()
        self._retries = urllib3.Retry.from_int(max_retries)

    def send(self, request: Any, *args: Any, **kwargs: Any) -> requests.Response:
        """Send a request, with each attempt as a separate call of the current transaction."""

        def send_once(request: Any) -> requests.Response:
            response = self._inner.send(request, *args, **kwargs)
            if VOTES_HEADER in response.headers and not kwargs.get("stream"):
                _ = response.content  # a read error must count as a lost call
            return response

        retries = self._retries
        while True:
            try:
                response: requests.Response = self._caller.call_blocking(request, send_once)
            except (requests.ConnectionError, requests.Timeout) as error:
                try:
                    retries = retries.increment(request.method, request.url, error=_cause(error))
                except HTTPError, OSError:
                    raise error from None
                retries.sleep()
                if not self._caller.was_sent(error):
                    continue  # the body is unread, and a generator could not be rewound
            else:
                # Digest authentication sends its second request through this attribute.
                response.connection = self  # type: ignore[assignment]
                has_delay = "Retry-After" in response.headers
                if not retries.is_retry(request.method, response.status_code, has_delay) or (
                    (transaction := active_transaction()) is not None and transaction.is_doomed
                ):
                    return response
                try:
                    retries = retries.increment(request.method, request.url, response.raw)
                except MaxRetryError as error:
                    if not retries.raise_on_status:
                        return response
                    response.close()
                    raise requests.exceptions.RetryError(error, request=request) from error
                response.close()
                retries.sleep(response.raw)
            if not isinstance(request.body, bytes | bytearray | str | None):
                requests.utils.rewind_body(request)

    def close(self) -> None:
        self._inner.close()


def _cause(error: Any) -> Any:
    """Return the urllib3 error inside an error of `requests`, or else the error itself."""
    cause = error.args[0] if error.args and isinstance(error.args[0], Exception) else error
    return cause.reason if isinstance(cause, MaxRetryError) else cause
