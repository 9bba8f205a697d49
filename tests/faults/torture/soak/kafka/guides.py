"""Build `shop.py` and `billing.py` from the manual. Each gets the database of its ORM's guide."""

from __future__ import annotations

import ast
from pathlib import Path

from tests.integration.howto import page

_SHOP_IMPORTS = """\
import math
from collections.abc import AsyncIterator
from typing import Annotated

from fastapi import Depends, Header, Request
from fastapi.responses import JSONResponse
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import AlreadyDecided, IdempotencyKeyConflict, LogUnavailable, OutcomeUnknown
from syncpoint import Overloaded, TransactionAborted, TransactionError
"""
_SHOP_DATABASE = """\
engine = create_async_engine(make_url(url).set(drivername=os.environ["SHOP_DRIVER"]))
database = PostgreSQL("shop", engine, auto_enlist="strict")"""
_BILLING_DATABASE = """\
from syncpoint.django import participant
database = participant("default", name="billing", pool_size=15)"""
"""Its pool has the size of the shop's, on which the ceiling of sessions is based."""


def write_services(directory: Path) -> None:
    files = dict(page.snippets(page.guide("postgresql-and-kafka")))
    shop = _add_relay(_replace_database(files["shop.py"], "shop", _SHOP_DATABASE))
    borrowed = _find_definitions("fastapi", "get_session", "Session", "Key", "handle_error")
    (directory / "shop.py").write_text("\n\n".join([_SHOP_IMPORTS, shop, *borrowed]))
    billing = _replace_database(files["billing.py"], "billing", _BILLING_DATABASE)
    (directory / "billing.py").write_text(billing)


def add_direct_rounds(directory: Path) -> None:
    """Turn the option on in the `shop.py` that `write_services` has written."""
    shop = directory / "shop.py"
    options = "outbox=database"
    shop.write_text(_replace_line(shop.read_text(), options, f"{options}, direct_rounds=True"))


def find_script(start: str) -> str:
    """Return the guide's shell block that begins with this text."""
    blocks = page.blocks(page.guide("postgresql-and-kafka"), "sh")
    (script,) = (block for block in blocks if block.startswith(start))
    return script


def _replace_database(code: str, name: str, replacement: str) -> str:
    return _replace_line(code, f'database = PostgreSQL("{name}", url)', replacement)


def _add_relay(code: str) -> str:
    """Use the lifespan that runs the relay, so that each fault of the shop also affects one."""
    blocks = page.blocks(page.reference("consumers"), "python")
    (lifespan,) = (block for block in blocks if "RUN_KAFKA" in block)
    line = "app = FastAPI(lifespan=lifespan)"
    return _replace_line(code, line, f"{lifespan}\n{line}")


def _replace_line(code: str, line: str, replacement: str) -> str:
    assert line in code, f"the guide no longer has the line {line}"
    return code.replace(line, replacement)


def _find_definitions(guide: str, *names: str) -> list[str]:
    definitions = {}
    for _, code in page.snippets(page.guide(guide)):
        for node in ast.parse(code).body:
            match node:
                case ast.AsyncFunctionDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
                    definitions[name] = ast.unparse(node)
    return [definitions[name] for name in names]
