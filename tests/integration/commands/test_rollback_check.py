"""`syncpoint check --rollback-to`."""

from __future__ import annotations

import json

from syncpoint import Coordinator, __version__
from syncpoint._operations.cli import main


def test_rollback_check_accepts_only_the_previous_release(tmp_path, capsys):
    log = f"sqlite:///{tmp_path}/log.db"
    config = tmp_path / "syncpoint.toml"
    config.write_text(f'cluster = "shop"\nlog = "{log}"\n')

    def check(*arguments):
        code = main(["check", "--config", str(config), "--rollback-to", *arguments])
        return code, " ".join("".join(capsys.readouterr()).split())

    code, output = check("0.9.0")
    assert code == 2 and "does not exist" in output and not (tmp_path / "log.db").exists()
    with Coordinator(log, cluster="shop").blocking:
        pass
    for text in ("v0.9", "0.9.0", " V0.9.0"):
        assert check(text) == (0, "Nothing in the log blocks a rollback to 0.9.0.")
    report = json.loads(check("0.9", "--json")[1])
    assert report == {"release": "0.9.0", "blockers": [], "exit_code": 0}
    for text in ("", "0", "0.1.0", "0.8.0", "0.9.1", __version__, "latest"):
        code, output = check(text)
        assert code == 2 and f"cannot roll back to {text!r}: give 0.9.0" in output
