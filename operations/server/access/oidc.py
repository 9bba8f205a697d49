"""The OpenID Connect client: discovery, the code flow with PKCE, and ID token validation.

Only a login contacts the provider. It reads the provider's metadata and keys again, so rotated keys
need no cache invalidation, and the daemon starts and serves its sessions without the provider.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import quote, urlsplit

import httpx
import msgspec
from authlib.oauth2.rfc6749.parameters import prepare_grant_uri
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from authlib.oidc.core import CodeIDToken
from joserfc import jwt
from joserfc.errors import ClaimError, ExpiredTokenError, JoseError
from joserfc.jwk import JWKRegistry, KeySet
from joserfc.jws import JWSRegistry

from syncpoint.coordinator.config import OIDCConfig, is_protected_url
from syncpoint.coordinator.participant import Finding, Level

from ..errors import HTTPProblem
from .hosts import is_loopback_host
from .sessions import PendingLogin, User
from .tokens import USER_PREFIX, Role

PROVIDER_TIMEOUT = 10.0
MAX_CLOCK_SKEW = 60
MAX_SESSION_GROUPS = 20
"""The session cookie keeps this many groups, those with the highest roles, to stay below 4 KiB."""
MAX_REPORTED_GROUPS = 50
_ALGORITHMS = [f"{family}{bits}" for family in ("RS", "PS", "ES") for bits in (256, 384, 512)]
_ISSUER_ALIASES = {"https://accounts.google.com": "accounts.google.com"}
_FIX_PROVIDER = "compare the table [serve.oidc] with the client's settings at the provider"


class OIDCClient:
    """Logs users in at one provider. Its methods raise `HTTPProblem` if that fails."""

    def __init__(self, config: OIDCConfig) -> None:
        self.config = config
        self._tls = ssl.create_default_context()

    async def create_authorization_url(self, login: PendingLogin) -> str:
        """Return the address of the provider's login page."""
        return prepare_grant_uri(
            (await self._discover()).authorization_endpoint,
            self.config.client_id,
            "code",
            self.config.redirect_url,
            " ".join(dict.fromkeys(("openid", *self.config.scopes))),
            login.state,
            nonce=login.nonce,
            code_challenge=create_s256_code_challenge(login.verifier),
            code_challenge_method="S256",
        )

    async def identify_user(self, login: PendingLogin, answer: Mapping[str, str]) -> User:
        """Redeem the code in the provider's answer, and return the user if a group has a role."""
        if "error" in answer or "code" not in answer:
            detail = f"the identity provider refused the login: {_describe_error(answer)}"
            raise HTTPProblem(401, detail, f"try again, or {_FIX_PROVIDER}")
        metadata = await self._discover()
        tokens = await self._redeem_code(metadata, answer["code"], login.verifier)
        keys = (await self._request(_PublishedKeys, metadata.jwks_uri)).import_usable()
        claims = _validate_id_token(self.config, tokens, keys, login.nonce)
        # In the code flow, Okta leaves the groups out of the ID token.
        if _find_groups(self.config, claims) is None and metadata.userinfo_endpoint:
            bearer = {"Authorization": f"Bearer {tokens.access_token}"}
            more = await self._request(dict[str, Any], metadata.userinfo_endpoint, headers=bearer)
            if more.get("sub") == claims["sub"]:
                claims = _merge_userinfo(claims, more)
        return _map_user(self.config, claims)

    async def check_issuer(self) -> Finding:
        """Test the provider's metadata and keys. A failure is a note, since tokens still work."""
        try:
            metadata = await self._discover()
            _require_tls(metadata.token_endpoint)
            await self._request(_PublishedKeys, metadata.jwks_uri)
        except HTTPProblem as problem:
            fix = problem.next_step
            if problem.status == 503:  # that advice is for a user who is logging in
                fix = "check `issuer`, and that the daemon reaches it and trusts its certificate"
            return Finding("oidc", Level.NOTE, problem.detail, fix)
        return Finding("oidc", Level.OK, f"{metadata.issuer} publishes its metadata and keys")

    async def _discover(self) -> _Metadata:
        url = f"{self.config.issuer.rstrip('/')}/.well-known/openid-configuration"
        metadata = await self._request(_Metadata, url)
        if metadata.issuer != self.config.issuer:
            raise HTTPProblem(
                502,
                f"serve.oidc.issuer is {self.config.issuer!r}, but the identity provider calls "
                f"itself {metadata.issuer!r}",
                "set it to exactly that; for Entra ID, with your tenant's id",
            )
        _require_tls(metadata.authorization_endpoint)
        return metadata

    async def _redeem_code(self, metadata: _Metadata, code: str, verifier: str) -> _Tokens:
        id = self.config.client_id
        secret = self.config.client_secret
        form = {
            "grant_type": "authorization_code",
            "code": code,
            "code_verifier": verifier,
            "redirect_uri": self.config.redirect_url,
        }
        methods = metadata.token_endpoint_auth_methods_supported
        auth = None
        if not secret:
            form.update(client_id=id)
        elif "client_secret_post" in methods and "client_secret_basic" not in methods:
            form.update(client_id=id, client_secret=secret)
        else:
            auth = quote(id, safe=""), quote(secret, safe="")  # RFC 6749, section 2.3.1
        return await self._request(_Tokens, metadata.token_endpoint, "POST", data=form, auth=auth)

    async def _request[Body](
        self, kind: type[Body], url: str, method: str = "GET", **options: Any
    ) -> Body:
        _require_tls(url)
        may_use_proxy = not is_loopback_host(urlsplit(url).hostname or "")
        try:
            async with (
                asyncio.timeout(PROVIDER_TIMEOUT),
                httpx.AsyncClient(verify=self._tls, timeout=None, trust_env=may_use_proxy) as http,
            ):
                response = await http.request(method, url, **options)
        except (httpx.HTTPError, httpx.InvalidURL, TimeoutError) as error:
            cause = str(error) or f"no answer within {PROVIDER_TIMEOUT:g} s"
            fix = "try again later, or log in with a token"
            if "CERTIFICATE_VERIFY_FAILED" in cause:
                fix = "name the provider's certificate authority in the daemon's SSL_CERT_FILE"
            detail = f"the identity provider cannot be reached at {url}: {cause}"
            raise HTTPProblem(503, detail, fix) from None
        cause = f"status {response.status_code}"
        try:
            if response.is_success:
                return msgspec.json.decode(response.content, type=kind)
            cause = _describe_error(msgspec.json.decode(response.content, type=dict[str, Any]))
        except msgspec.DecodeError as error:
            cause = str(error) if response.is_success else cause
        if self.config.client_secret:  # some providers quote the request
            cause = cause.replace(self.config.client_secret, "***")
        detail = f"the identity provider's answer from {url} is unusable: {cause}"
        raise HTTPProblem(502, detail, f"try again, or {_FIX_PROVIDER}")


class _Metadata(msgspec.Struct, frozen=True):
    issuer: str
    authorization_endpoint: str
    token_endpoint: str
    jwks_uri: str
    userinfo_endpoint: str | None = None
    token_endpoint_auth_methods_supported: tuple[str, ...] = ()


class _Tokens(msgspec.Struct, frozen=True):
    id_token: str
    access_token: str


class _PublishedKeys(msgspec.Struct, frozen=True):
    keys: list[dict[str, Any]]

    def import_usable(self) -> KeySet:
        """Ignore unsupported and malformed keys, as section 5 of RFC 7517 recommends."""
        usable = []
        for key in self.keys:
            with suppress(JoseError, LookupError, TypeError, ValueError):
                usable.append(JWKRegistry.import_key({k: v for k, v in key.items() if v}))
        return KeySet(usable)


def _require_tls(url: str) -> None:
    if not is_protected_url(url):
        detail = f"the identity provider names the address {url!r}, which has no TLS"
        raise HTTPProblem(502, detail, "configure the provider's public address with https")


def _describe_error(answer: Mapping[str, Any]) -> str:
    parts = (answer.get("error", "no reason given"), answer.get("error_description"))
    return ", ".join(str(part) for part in parts if part)[:300].rstrip(".")


def _validate_id_token(
    config: OIDCConfig, tokens: _Tokens, keys: KeySet, nonce: str
) -> dict[str, Any]:
    """Return the ID token's claims if it passes section 3.1.3.7 of OpenID Connect Core."""
    registry = JWSRegistry(algorithms=_ALGORITHMS, strict_check_header=False)
    expected = {"client_id": config.client_id, "nonce": nonce, "access_token": tokens.access_token}
    fix = _FIX_PROVIDER
    try:
        token = jwt.decode(tokens.id_token, keys, registry=registry)
        issuer = token.claims.get("iss")
        audience = token.claims.get("aud")
        if issuer not in (config.issuer, _ISSUER_ALIASES.get(config.issuer, config.issuer)):
            cause = f"its issuer is {issuer!r}, not {config.issuer!r}"
        elif config.client_id not in (audience if isinstance(audience, list) else [audience]):
            cause = f"its audience is {audience!r}, not {config.client_id!r}"
        else:  # with several audiences, this requires that `azp` names the client
            claims = CodeIDToken(token.claims, token.header, {"sub": {"essential": True}}, expected)
            claims.validate(leeway=MAX_CLOCK_SKEW)
            return token.claims
    except (JoseError, ValueError) as error:
        is_expired = isinstance(error, ExpiredTokenError)
        cause = "it has expired" if is_expired else str(error).rstrip(": ")
        if isinstance(error, ClaimError) and error.claim in ("exp", "iat", "nbf"):
            fix = "check the clocks of the daemon and the provider"
    raise HTTPProblem(401, f"the identity provider's ID token was rejected: {cause}", fix)


def _find_claim(claims: Mapping[str, Any], name: str) -> Any:
    """Return a claim by its name, which may contain dots, or else by a path such as `a.b`."""
    if name in claims:
        return claims[name]
    first, _, rest = name.partition(".")
    return _find_claim(claims[first], rest) if isinstance(claims.get(first), dict) else None


def _find_groups(config: OIDCConfig, claims: Mapping[str, Any]) -> Any:
    """Return the claim that gives roles. An email address counts only if it is verified."""
    is_verified = claims.get("email_verified") in (True, "true")  # some providers send a string
    if config.groups_claim == "email" and not is_verified:
        return None
    return _find_claim(claims, config.groups_claim)


def _merge_userinfo(claims: dict[str, Any], userinfo: dict[str, Any]) -> dict[str, Any]:
    """Add the claims that the ID token lacks. `email_verified` stays with its own address."""
    merged = userinfo | claims
    merged.pop("email_verified", None)
    for source in (userinfo, claims):
        if "email_verified" in source and source.get("email") == merged.get("email"):
            merged["email_verified"] = source["email_verified"]
    return merged


def _format_groups(groups: list[Any]) -> str:
    shown = [f"{group!r:.100}" for group in groups[:MAX_REPORTED_GROUPS]]
    if more := len(groups) - len(shown):
        shown.append(f"{more} more")
    return ", ".join(shown) or "none"


def _map_user(config: OIDCConfig, claims: dict[str, Any]) -> User:
    """Return the user with the groups that have a role, or raise a 403 problem."""
    if claims.get("email_verified") in (False, "false"):  # it may be another user's address
        claims = {key: value for key, value in claims.items() if key != "email"}
    name = str(claims.get("email") or claims.get("preferred_username") or claims["sub"])[:255]
    claim = config.groups_claim
    value = _find_groups(config, claims)
    groups = value if isinstance(value, list) else [value]
    roles = config.rank_groups()
    if mapped := [group for group in roles if group in groups][:MAX_SESSION_GROUPS]:
        return User(claims["sub"][:255], USER_PREFIX + name, Role(roles[mapped[0]]), mapped)
    cause = (
        f"none of the groups in the claim {claim!r} has a role (received {_format_groups(groups)})"
    )
    fix = "ask an administrator to add you to a group that is listed in [serve.oidc.roles]"
    if value is None and _find_claim(claims, f"_claim_names.{claim}"):
        cause = "the identity provider left out the groups, because there are too many"
        fix = 'let it send only the groups of this application, or set `groups_claim = "roles"`'
    elif value is None and claim == "email":
        cause = "the identity provider sent no claim 'email' with `email_verified` true"
        fix = "verify your address at the provider, or ask an administrator to map roles by group"
    elif value is None:
        cause = f"the identity provider sent no claim {claim!r}"
        fix += ", or to check `groups_claim` and `scopes` of the table [serve.oidc]"
    raise HTTPProblem(403, f"the user {name} has no access: {cause}", fix)
