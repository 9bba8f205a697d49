"""A local conda channel whose packages contain one program each."""

from __future__ import annotations

import hashlib
import io
import json
import tarfile
from pathlib import Path

PREFIX_PLACEHOLDER = "/a/place/that/is/replaced/when/the/package/is/installed"


def add_package(channel: Path, name: str, version: str, program: str, script: str) -> None:
    """Add a package with `script` as `bin/program`.

    On installation, `PREFIX_PLACEHOLDER` in the script becomes the package's directory.
    """
    index = {
        "name": name,
        "version": version,
        "build": "0",
        "build_number": 0,
        "subdir": "noarch",
        "noarch": "generic",
        "depends": [],
    }
    entry = {
        "_path": f"bin/{program}",
        "path_type": "hardlink",
        "sha256": hashlib.sha256(script.encode()).hexdigest(),
        "size_in_bytes": len(script),
        "prefix_placeholder": PREFIX_PLACEHOLDER,
        "file_mode": "text",
    }
    packed = _create_archive(
        {
            "info/index.json": json.dumps(index),
            "info/paths.json": json.dumps({"paths_version": 1, "paths": [entry]}),
            f"bin/{program}": script,
        }
    )
    directory = channel / "noarch"
    directory.mkdir(parents=True, exist_ok=True)
    file_name = f"{name}-{version}-0.tar.bz2"
    (directory / file_name).write_bytes(packed)
    repodata = directory / "repodata.json"
    packages = json.loads(repodata.read_text())["packages"] if repodata.exists() else {}
    packages[file_name] = {
        **index,
        "size": len(packed),
        "sha256": hashlib.sha256(packed).hexdigest(),
    }
    repodata.write_text(json.dumps({"info": {"subdir": "noarch"}, "packages": packages}))


def _create_archive(files: dict[str, str]) -> bytes:
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:bz2") as tar:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text.encode()), 0o755
            tar.addfile(member, io.BytesIO(text.encode()))
    return content.getvalue()
