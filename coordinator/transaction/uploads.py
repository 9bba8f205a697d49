"""Find the uploaded files that a function can read, in Starlette, Django and Flask.

A request's files are read from its cache, because parsing the form would consume the body.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import IO, Any

from ..runtime.import_hook import get_imported

_Finder = Callable[[Any], Iterable[IO[bytes]]]


def find_uploads(arguments: Iterable[Any]) -> Iterator[IO[bytes]]:
    """Yield the open files of the uploads among a call's arguments, and in Flask's request."""
    files = list(_find_in_each(arguments))
    flask = get_imported("flask")
    if flask is not None and flask.has_request_context():
        files += _find_in_lists(flask.request.__dict__.get("files"))
    return (file for file in files if not getattr(file, "closed", True))  # a handler may keep none


def _find_in_each(values: Iterable[Any]) -> Iterator[IO[bytes]]:
    for value in values:
        if type(value) is list:
            if value and _classify(value[0]) in _UPLOADS:  # other lists may be long
                yield from _find_in_each(value)
        elif find := _FINDERS.get(_classify(value)):
            yield from find(value)


def _find_in_lists(files: Any) -> Iterator[IO[bytes]]:
    """Yield the files of a form of Django or Werkzeug, if it has been parsed."""
    if isinstance(files, dict):
        yield from _find_in_each(dict.values(files))  # both store a list for each field


def _find_in_starlette_request(request: Any) -> Iterator[IO[bytes]]:
    if form := vars(request).get("_form"):
        yield from _find_in_each(value for _, value in form.multi_items())


def _find_in_model(model: Any) -> Iterator[IO[bytes]]:
    fields = vars(model).values()
    return _find_in_each(each for each in fields if _classify(each) != _MODEL)


def _find_in_django_request(request: Any) -> Iterator[IO[bytes]]:
    return _find_in_lists(vars(request).get("_files"))


_MODEL = "pydantic.main.BaseModel"
_UPLOADS: dict[str, _Finder] = {
    "starlette.datastructures.UploadFile": lambda upload: [upload.file],
    "django.core.files.uploadedfile.UploadedFile": lambda upload: [upload.file],
    "werkzeug.datastructures.file_storage.FileStorage": lambda upload: [upload.stream],
}
_FINDERS: dict[str, _Finder] = {
    **_UPLOADS,
    _MODEL: _find_in_model,
    "starlette.requests.Request": _find_in_starlette_request,
    "django.http.request.HttpRequest": _find_in_django_request,
    "rest_framework.request.Request": _find_in_django_request,
}


def _classify(value: object) -> str:
    cls: type = type(value)
    return _name_class(cls)


@lru_cache(1024)
def _name_class(cls: type) -> str:
    """Return the key in `_FINDERS` of a class or its base, or an empty string."""
    names = (f"{base.__module__}.{base.__qualname__}" for base in cls.__mro__)
    return next((name for name in names if name in _FINDERS), "")
