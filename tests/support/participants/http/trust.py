"""A small trust store: loading the real ones takes longer than most HTTP tests."""

from __future__ import annotations

from functools import cache

import certifi
import pytest
import trustme

_authority = cache(trustme.CA)


@pytest.fixture
def small_trust_store(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Replace the system's and certifi's authorities with one that has signed nothing."""
    path = tmp_path_factory.getbasetemp() / "unused-authority.pem"
    _authority().cert_pem.write_to_path(path)
    monkeypatch.setenv("SSL_CERT_FILE", str(path))
    monkeypatch.setattr(certifi, "where", lambda: str(path))
