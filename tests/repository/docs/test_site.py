"""The site builds as `make docs` builds it, works offline, and documents every public name."""

from __future__ import annotations

import inspect
import os
import re
import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from urllib.parse import urljoin, urlsplit

import pytest

from syncpoint import Coordinator, Sagas
from tests.repository.docs.pages import CONFIG, DOCS, ROOT, find_old_releases
from tests.repository.docs.promises import GENERATED, article_text, problems, recorded
from tests.support.hidden_members import list_hidden_members

MODULES = sorted(path.stem for path in DOCS.glob("reference/api/syncpoint*.md"))


def build(project: Path) -> tuple[int, str]:
    """Build the site of a directory that has `docs/`; return the exit code and the output."""
    shutil.copy(CONFIG, project)
    process = subprocess.run(
        [sys.executable, "-m", "zensical", "build", "--strict", "--clean"],
        cwd=project,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        check=False,
    )
    return process.returncode, re.sub(r"\x1b\[[\d;]*m", "", process.stdout)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Return the HTML of each built page by its URL path."""
    project = tmp_path_factory.mktemp("manual")
    shutil.copytree(DOCS, project / "docs")
    code, output = build(project)
    assert code == 0, output
    root = project / "site"
    return {
        f"/{path.relative_to(root).as_posix()}".removesuffix("index.html"): path.read_text("utf-8")
        for path in root.rglob("index.html")
    }


def test_strict_build_rejects_broken_link_and_anchor(tmp_path: Path) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text("# Title\n\n[a](missing.md) [b](index.md#missing)\n")
    code, output = build(tmp_path)
    assert code != 0
    assert "page does not exist" in output and "anchor does not exist" in output


def test_rendered_links_resolve(site: dict[str, str]) -> None:
    """This includes links in generated text, which the build does not see."""
    ids = {url: {"", *re.findall(r'\bid="([^"]+)"', html)} for url, html in site.items()}
    ids |= {f"/images/{image.name}": {""} for image in (DOCS / "images").iterdir()}
    broken = set()
    for url, html in site.items():
        for link in set(re.findall(r'<a [^>]*?href="([^"]+)"', html)):
            target = urlsplit(urljoin(url, link))
            if not target.scheme and target.fragment not in ids.get(target.path, ()):
                broken.add((url, link))
    assert broken == set()


def test_runbook_links_of_alerts_resolve(site: dict[str, str]) -> None:
    rules = (ROOT / "docker/prometheus/syncpoint.rules.yaml").read_text("utf-8")
    links = re.findall(
        r"runbook_url: '{{ or \$externalLabels.syncpoint_manual .*}}(.+)#(.+)'", rules
    )
    assert [anchor for _, anchor in links] == re.findall(r"- alert: (\w+)", rules.lower())
    assert [link for link in links if f'id="{link[1]}"' not in site[link[0]]] == []


def test_pages_load_nothing_from_other_hosts(site: dict[str, str]) -> None:
    # The theme fetches Mermaid from a CDN if a page has such a diagram.
    remote = re.compile(r'<(?:script|link|img)\b[^>]*"(?:https?:)?//[^>]*|class="mermaid"')
    assert [match for html in site.values() for match in remote.findall(html)] == []


@pytest.mark.parametrize("name", MODULES)
def test_api_page_names_no_old_release(site: dict[str, str], name: str) -> None:
    assert find_old_releases(article_text(site[f"/reference/api/{name}/"])) == []


@pytest.mark.parametrize(
    ("page", "anchor"),
    [
        ("cli", "syncpoint-sagas-retry"),
        ("settings", "serve"),
        ("log-events", "syncpointdriver"),
        ("metrics", "transactions-and-recovery"),
    ],
)
def test_generated_page_has_content(site: dict[str, str], page: str, anchor: str) -> None:
    html = site[f"/reference/{page}/"]
    assert f'id="{anchor}"' in html and "<table>" in html


def test_generated_promises_name_their_tests(site: dict[str, str]) -> None:
    pages = [*(f"api/{name}" for name in MODULES), "cli", "settings", "log-events", "metrics"]
    text = "\n\n".join(article_text(site[f"/reference/{page}/"]) for page in pages)
    found = problems(text, recorded(GENERATED))
    assert not found, "\n".join([f"see {GENERATED}.toml", *found])


def test_every_public_module_has_a_page() -> None:
    public = {f"syncpoint.{path.stem}" for path in ROOT.glob("syncpoint/[a-z]*.py")}
    assert public <= set(MODULES)


@pytest.mark.parametrize("name", MODULES)
def test_every_public_name_is_documented(site: dict[str, str], name: str) -> None:
    module = import_module(name)
    visible = [
        key
        for key, value in vars(module).items()
        if not key.startswith("_") and key != "annotations" and not inspect.ismodule(value)
    ]
    html = site[f"/reference/api/{name}/"]
    exports = getattr(module, "__all__", visible)
    assert exports and [key for key in exports if f'id="{name}.{key}"' not in html] == []


@pytest.mark.parametrize(
    ("name", "first"), [("syncpoint", "Coordinator"), ("syncpoint.postgres", "PostgreSQL")]
)
def test_api_page_opens_with_its_main_class(site: dict[str, str], name: str, first: str) -> None:
    assert re.findall(r'<h2 id="([^"]+)"', site[f"/reference/api/{name}/"])[0] == f"{name}.{first}"


@pytest.mark.parametrize("cls", [Coordinator, Sagas])
def test_every_public_method_is_documented(site: dict[str, str], cls: type) -> None:
    methods = {name for name, _ in inspect.getmembers(cls, inspect.isroutine) if name[0] != "_"}
    html = site["/reference/api/syncpoint/"]
    documented = set(re.findall(rf'id="syncpoint\.{cls.__name__}\.(\w+)"', html))
    assert methods - documented - list_hidden_members(cls) == set()


def test_internal_members_are_not_documented(site: dict[str, str]) -> None:
    html = site["/reference/api/syncpoint.postgres/"]
    assert 'PostgreSQL.connection"' in html and 'PostgreSQL.recover"' not in html


def test_internal_constructors_are_not_documented(site: dict[str, str]) -> None:
    html = site["/reference/api/syncpoint/"]
    assert 'id="syncpoint.Lock"' in html
    assert "guards_all" not in html and "<code>driver</code>" not in html
