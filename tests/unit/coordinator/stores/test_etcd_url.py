"""Parsing of etcd URLs, and the errors for invalid ones."""

from __future__ import annotations

from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.url import split_endpoint

texts = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=10)


def test_url_gives_endpoints_and_prefix() -> None:
    parsed = EtcdURL.parse("etcd://a:2379, b:23790,c,[::1]:1/shop/log/")
    assert parsed.endpoints == ("a:2379", "b:23790", "c:2379", "[::1]:1")
    assert parsed.prefix == "shop/log"
    assert not parsed.tls and parsed.user is None
    assert split_endpoint("[::1]:1") == ("::1", 1)


def test_url_gives_tls_files() -> None:
    parsed = EtcdURL.parse("etcds://a/shop?ca=/etc/ca.pem&cert=app%20one.pem&key=app.key")
    assert parsed == EtcdURL(
        ("a:2379",), "shop", True, ca="/etc/ca.pem", certificate="app one.pem", key="app.key"
    )


@given(texts, texts, texts.filter(lambda text: text.strip("/")))
def test_user_password_and_prefix_may_be_any_text(user: str, password: str, prefix: str) -> None:
    credentials = f"{quote(user, safe='')}:{quote(password, safe='')}"
    parsed = EtcdURL.parse(f"etcd://{credentials}@a/{quote(prefix, safe='')}")
    assert (parsed.user, parsed.password) == (user, password)
    assert parsed.prefix == prefix.strip("/")


def test_password_is_never_displayed() -> None:
    parsed = EtcdURL.parse("etcds://app:secret@a,b/shop")
    assert str(parsed) == "etcds://a:2379,b:2379/shop"
    assert repr(parsed) == "<EtcdURL etcds://a:2379,b:2379/shop>"


@pytest.mark.parametrize(
    ("url", "said"),
    [
        ("http://a/shop", "must begin with etcd://"),
        ("a:2379/shop", "must begin with etcd://"),
        ("etcd://a", "no prefix"),
        ("etcd://a//", "no prefix"),
        ("etcd:///shop", "'' in the etcd URL is not a valid endpoint"),
        ("etcd://a,,b/shop", "'' in the etcd URL is not a valid endpoint"),
        ("etcd://a:port/shop", "'a:port' in the etcd URL is not a valid endpoint"),
        ("etcd://a:0/shop", "'a:0'"),
        ("etcd://a:65536/shop", "'a:65536'"),
        ("etcd://::1/shop", "'::1'"),
        ("etcd://a,b,a:2379/shop", "names a:2379 twice"),
        ("etcd://app@a/shop", "a user, a colon and a password"),
        ("etcd://:secret@a/shop", "a user, a colon and a password"),
        ("etcd://a/shop?ca=file", "etcds://"),
        ("etcds://a/shop?timeout=1", "unknown option 'timeout'"),
        ("etcds://a/shop?ca=", "ca in the URL of etcd is empty"),
        ("etcds://a/shop?key=file", "needs cert"),
        ("etcd://app:sec#ret@a/shop", "%23"),
        ("etcd://app:sec/ret@a/shop", "%2F"),
        ("etcd://app:sec?ret@a/shop", "%3F"),
    ],
)
def test_invalid_url_error_gives_part_and_fix(url: str, said: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        EtcdURL.parse(url)
    assert said in str(caught.value)
    assert "sec" not in str(caught.value)


@given(texts, texts)
def test_errors_contain_no_part_of_password(password: str, rest: str) -> None:
    message = ""
    try:
        EtcdURL.parse(f"etcd://app:<{password}>@a/{rest}")
    except ConfigurationError as error:
        message = f"{error} {error.__cause__ or ''}"
    assert "<" not in message
