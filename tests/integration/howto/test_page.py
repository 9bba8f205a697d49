"""The framework guides match the examples and the commands that the tests run."""

from __future__ import annotations

import pytest

from tests.integration.howto import page
from tests.integration.howto.serving import ACCOUNTS, COMMANDS, EXAMPLES, LEDGER, ROOT

FRAMEWORKS = ("fastapi", "django", "flask", "celery")
REFERENCES = ("frameworks", "django-without-app")
CONFIGURATION = "gunicorn.conf.py"  # run by test_flask
# Run by test_django_page, test_publishing_pages and test_migrations_page.
PROJECTS = ("shop/", "orders/", "books/", "migrations/")
KAFKA_TESTS = "test_services.py"  # run by test_postgresql_and_kafka_page
CONTAINERS = "test_containers.py"


@pytest.mark.parametrize("name", FRAMEWORKS)
def test_framework_snippets_match_examples(name: str) -> None:
    page.assert_excerpts(page.guide(name), EXAMPLES, ignore=PROJECTS)


@pytest.mark.parametrize("name", REFERENCES)
def test_reference_snippets_match_examples(name: str) -> None:
    ignored = (*PROJECTS, CONFIGURATION, CONTAINERS)
    page.assert_excerpts(page.reference(name), EXAMPLES, ignore=ignored)


def test_framework_commands_and_tables_match_tests() -> None:
    text = "".join([*map(page.guide, FRAMEWORKS), *map(page.reference, REFERENCES)])
    assert sorted("".join(page.blocks(text, "")).splitlines()) == sorted(COMMANDS.values())
    [tables] = page.blocks(text, "sql")
    for line in tables.splitlines():
        assert line in ACCOUNTS + LEDGER


def test_testing_guide_snippets_match_examples() -> None:
    page.assert_excerpts(page.guide("testing"), EXAMPLES / "testing", ignore=KAFKA_TESTS)


@pytest.mark.parametrize(
    ("name", "directory"), [("testing", "testing"), ("writing-a-participant", "spool")]
)
def test_reference_snippets_match_example_directory(name: str, directory: str) -> None:
    page.assert_excerpts(page.reference(name), EXAMPLES / directory)


def test_testcontainers_fixture_matches_docker_test() -> None:
    snippet = dict(page.snippets(page.reference("frameworks")))[CONTAINERS]
    source = (ROOT / "tests/integration/docker" / CONTAINERS).read_text("utf-8")
    imports, fixture = snippet.split("\n\n\n")
    assert f"\n{imports}\n" in source
    assert f"\n\n{fixture}\n\n" in source
