"""Private names of asyncio, SQLAlchemy and aiokafka appear only in their compatibility modules."""

from __future__ import annotations

import ast
import re
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.repository.sources import PACKAGES, parse_file, python_files, relative_path

LIBRARIES = {
    "asyncio": "coordinator/runtime/asyncio_compat.py",
    "sqlalchemy": "participants/orm/sqlalchemy/sqlalchemy_compat.py",
    "aiokafka": "participants/kafka/client/aiokafka_compat.py",
}
ALLOWED_FOREIGN_NAMES = {
    "_getframe",
    "_current_frames",
    "_exit",
    "_mapping",
    "_meta",
    "_fields",
    "_asdict",
    "_conn",
    "_params",
}
"""Documented names of `sys`, `os`, rows, models and named tuples, and two names of drivers."""
HOOKS = {"_autobegin_t", "_timer_handle_cancelled", "_close_special"}
"""Names that a subclass defines for the library to use, so that they look like our own."""
PRIVATE = re.compile(r"\b_[A-Za-z]\w*")


@cache
def names_in(library):
    files = Path(find_spec(library).origin).parent.rglob("*.py")
    return {name for path in files for name in PRIVATE.findall(path.read_text("utf-8"))}


def scan(tree):
    """Return the names that a module defines, refers to, and takes directly from a library."""
    defined, referenced, direct = set(), set(), set()
    for node in ast.walk(tree):
        match node:
            case ast.Name(id=name, ctx=context):
                if isinstance(context, ast.Store):
                    defined.add(name)
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                defined.add(name)
            case ast.Attribute(value=ast.Name(id=owner), attr=name) if owner in LIBRARIES:
                direct.add(name)
            case ast.Attribute(attr=name) | ast.keyword(arg=str(name)) | ast.alias(name=name):
                referenced.add(name)
            case ast.Constant(value=str(name)) if not name.endswith("_"):  # as for getattr
                referenced.add(name)
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                defined.add(name)
            case ast.ClassDef(name=name):
                defined.add(name)
    return defined, referenced, direct


@cache
def scanned_modules():
    exempt = set(LIBRARIES.values())
    paths = (path for path in python_files(*PACKAGES) if relative_path(path) not in exempt)
    return {relative_path(path): scan(parse_file(path)) for path in paths}


@cache
def allowed_names():
    return ALLOWED_FOREIGN_NAMES.union(*(defined for defined, _, _ in scanned_modules().values()))


def violations(scanned, library):
    defined, referenced, direct = scanned
    return ((referenced - allowed_names()) | direct | (defined & HOOKS)) & names_in(library)


@pytest.mark.parametrize("library", LIBRARIES)
def test_private_names_stay_in_the_compatibility_module(library):
    misplaced = {
        module: names
        for module, scanned in scanned_modules().items()
        if (names := violations(scanned, library))
    }
    assert not misplaced, f"use {LIBRARIES[library]} for these"


@pytest.mark.parametrize(
    ("library", "code"),
    [
        ("asyncio", "asyncio._get_running_loop()"),
        ("asyncio", "from asyncio.tasks import _enter_task"),
        ("asyncio", "task._log_traceback = False"),
        ("sqlalchemy", "transaction._prepare_impl()"),
        ("sqlalchemy", "getattr(dialect, '_json_serializer', None)"),
        ("sqlalchemy", "Connection(engine, _allow_revalidate=False)"),
        ("sqlalchemy", "class Own(Session):\n def _autobegin_t(self): ..."),
        ("aiokafka", "consumer._group_instance_id"),
    ],
)
def test_planted_private_name_is_detected(library, code):
    assert violations(scan(ast.parse(code)), library)
