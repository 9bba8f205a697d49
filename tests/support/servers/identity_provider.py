"""The OpenID Connect provider of django-oauth-toolkit on loopback, which requires PKCE.

It issues only valid tokens, so it runs behind a proxy with which a test can alter its responses.
"""

from __future__ import annotations

import json
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import httpx
from joserfc import jws, jwt
from joserfc.jwk import KeySet, RSAKey
from werkzeug import Request, Response
from werkzeug.serving import make_server

from tests.support.tools import ROOT

DISCOVERY = "/.well-known/openid-configuration"


class IdentityProvider:
    """A running provider. `edits` maps a path to a function that changes its JSON response.

    Its host is `localhost`, which browsers treat as another site than a daemon at 127.0.0.1.
    `token_request` is the form of the latest request for a token.
    """

    def __init__(self, http: httpx.Client) -> None:
        self.edits: dict[str, Callable[[dict[str, Any]], object]] = {}
        self.is_down = False
        self.token_request: dict[str, str] = {}
        self._http = http
        self.proxy = make_server("127.0.0.1", 0, Request.application(self._forward), threaded=True)
        self.issuer = f"http://localhost:{self.proxy.port}"
        http.headers["Host"] = f"localhost:{self.proxy.port}"

    def register_client(self, redirect_url: str, kind: str = "confidential") -> dict[str, str]:
        """Return the `client_id` and `client_secret` of a new client."""
        body = {"redirect_uris": redirect_url, "client_type": kind}
        return self._http.post("/clients", json=body).raise_for_status().json()

    def add_user(self, subject: str, **claims: object) -> None:
        self._http.post("/users", json={"sub": subject, **claims}).raise_for_status()

    def authorize(self, url: str, subject: str) -> str:
        """Submit the login form at `url`, and return the address that it redirects to."""
        response = self._http.post(url.removeprefix(self.issuer), data={"sub": subject})
        return response.headers["location"]

    def reissue(self, key: Any, algorithm: str = "RS256", **changes: object) -> None:
        """Sign ID tokens with `key`, and change their claims. None removes a claim."""

        def sign(body: dict[str, Any]) -> None:
            claims = json.loads(jws.extract_compact(body["id_token"].encode()).payload) | changes
            claims = {name: value for name, value in claims.items() if value is not None}
            header = {"alg": algorithm, "kid": key.kid}
            body["id_token"] = jwt.encode(header, claims, key, [algorithm])

        self.edits["/token/"] = sign

    def publish(self, *keys: RSAKey) -> None:
        """Replace the provider's public keys."""
        public = KeySet(list(keys)).as_dict(private=False)
        self.edits["/.well-known/jwks.json"] = lambda body: body.update(public)

    def _forward(self, request: Request) -> Response:
        if self.is_down:
            return Response("upstream is down", 503)
        headers = {k: v for k, v in request.headers if k in ("Authorization", "Content-Type")}
        answer = self._http.request(
            request.method, request.full_path, headers=headers, content=request.get_data()
        )
        if request.path == "/token/":
            self.token_request = request.form.to_dict()
        content = answer.content
        if answer.status_code == 200 and (edit := self.edits.get(request.path)):
            edit(body := answer.json())
            content = json.dumps(body).encode()
        headers = {k: v for k, v in answer.headers.items() if k in ("content-type", "location")}
        return Response(content, answer.status_code, headers)


@contextmanager
def identity_provider() -> Iterator[IdentityProvider]:
    """Run a provider in a subprocess, and its proxy in a thread."""
    command = [sys.executable, "-m", "tests.support.servers.identity_provider_site"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as process:
        try:
            url = f"http://127.0.0.1:{int(process.stdout.readline())}"
            with httpx.Client(base_url=url, timeout=100, trust_env=False) as http:
                provider = IdentityProvider(http)
                thread = threading.Thread(target=provider.proxy.serve_forever, args=(0.05,))
                thread.start()
                try:
                    yield provider
                finally:
                    provider.proxy.shutdown()
                    thread.join()
        finally:
            process.kill()
