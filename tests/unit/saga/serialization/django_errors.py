"""Check the declared errors of Django and its REST framework, in a process with their settings."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import django
import pytest
from django.conf import settings

from syncpoint.saga.serialization.exceptions import DeclaredErrorCodec


def check(error: Exception, read: Callable[[Any], object]) -> None:
    codec = DeclaredErrorCodec([type(error)], "call()")
    uses: list[str] = []
    copy = codec.decode(codec.encode(error), uses.append)
    again = codec.decode(codec.encode(copy), uses.append)
    for restored in (copy, again):
        assert (type(restored), str(restored)) == (type(error), str(error))
        assert read(restored) == read(error)
    assert not uses


def check_django() -> None:
    from django import forms
    from django.core.exceptions import ValidationError
    from django.core.validators import MaxLengthValidator

    class Signup(forms.Form):
        password = forms.CharField()
        age = forms.IntegerField(min_value=18)
        name = forms.CharField(max_length=2)

    check(
        ValidationError(Signup({"age": 3, "name": "Ada"}).errors.as_data()),
        lambda e: (e.message_dict, e.error_dict["password"][0].code),
    )
    with pytest.raises(ValidationError) as raised:
        MaxLengthValidator(2)("Ada")
    check(raised.value, lambda e: (e.messages, e.code, e.params, hasattr(e, "error_dict")))
    check(ValidationError(["one", "two"]), lambda e: (e.messages, hasattr(e, "code")))


def check_rest_framework() -> None:
    from rest_framework import exceptions, serializers

    class Signup(serializers.Serializer):  # type: ignore[type-arg]
        password = serializers.CharField()
        ages = serializers.ListField(child=serializers.IntegerField())

    with pytest.raises(exceptions.ValidationError) as raised:
        Signup(data={"ages": [1, "x"]}).is_valid(raise_exception=True)
    for error in (raised.value, exceptions.NotFound(), exceptions.Throttled(3)):
        check(error, lambda e: (e.status_code, e.detail, e.get_codes(), e.get_full_details()))


if __name__ == "__main__":
    settings.configure()
    django.setup()
    check_django()
    check_rest_framework()
