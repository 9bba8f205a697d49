"""Recorded releases run with their pinned dependencies."""

from __future__ import annotations

import json
import re
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.released.dependencies import install_dependencies
from tests.released.versions import (
    RELEASE_0_1_0,
    RELEASE_0_2_0,
    RELEASE_0_3_0,
    RELEASE_0_4_0,
    RELEASE_0_5_0,
    RELEASE_0_6_0,
    RELEASE_0_7_0,
    RELEASE_0_8_0,
    run,
)

VERSIONS = """
import importlib.metadata, json, sys, psycopg
versions = {name: importlib.metadata.version(name) for name in sys.argv[1:]}
print(json.dumps(versions | {"psycopg": psycopg.__version__}))
"""


@pytest.mark.parametrize(
    ("release", "recorded", "reported"),
    [
        ("0.1.0", RELEASE_0_1_0, "0.1.0"),
        ("0.2.0", RELEASE_0_2_0, "0.2.0"),
        ("0.3.0", RELEASE_0_3_0, "0.2.0"),
        ("0.4.0", RELEASE_0_4_0, "0.4.0"),
        ("0.5.0", RELEASE_0_5_0, "0.5.0"),
        ("0.6.0", RELEASE_0_6_0, "0.6.0"),
        ("0.7.0", RELEASE_0_7_0, "0.7.0"),
        ("0.8.0", RELEASE_0_8_0, "0.8.0"),
    ],
    indirect=["release"],
)
def test_release_imports_pinned_versions(
    release: Path, recorded: Path, reported: str, tmp_path: Path
) -> None:
    lines = (recorded / "requirements.txt").read_text().splitlines()
    assert all(re.fullmatch(r"[\w-]+==[\w.]+", line) for line in lines)
    pins = dict(line.split("==") for line in lines) | {"syncpoint": reported}
    output = run(release, "-c", VERSIONS, *pins, cwd=tmp_path)
    assert json.loads(output) == pins


def write_wheel(folder: Path) -> Path:
    files = {
        "sample.py": "",
        "sample-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: sample\nVersion: 1\n",
        "sample-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
        "sample-1.dist-info/RECORD": "",
    }
    path = folder / "sample-1-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, content in files.items():
            wheel.writestr(name, content)
    return path


@pytest.mark.long
def test_failed_install_is_retried_and_concurrent_installs_share_the_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    wheel = write_wheel(tmp_path)
    (tmp_path / "requirements.txt").write_text(f"{wheel}\n")
    wheel.unlink()
    with pytest.raises(RuntimeError, match=r"could not install .*requirements\.txt"):
        install_dependencies(tmp_path)

    write_wheel(tmp_path)
    with ThreadPoolExecutor(3) as threads:
        (target,) = set(threads.map(install_dependencies, [tmp_path] * 3))
    assert (target / "sample.py").exists()
    wheel.unlink()
    assert install_dependencies(tmp_path) == target
