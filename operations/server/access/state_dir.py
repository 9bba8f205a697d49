"""The daemon's state directory: tokens, sessions and the audit log.

Write access to it gives full control, as does write access to the decision log. Daemons on one
machine that use the same log share it.
"""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Sequence
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime.posix import exclusive_file_lock, replace_file, require_posix
from syncpoint.coordinator.runtime.scheduling import now_ms

from ..audit import AuditLog
from .tokens import (
    AccessToken,
    Principal,
    Role,
    TokenStore,
    build_user_logouts,
    describe_start_limit,
    record_logouts,
)

KEY_BYTES = 32
SESSION_KEY_FILE = "session.key"


class StateDirectory:
    """The daemon's state directory, created on the first write."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.tokens = TokenStore(path / "tokens.json")
        self.audit = AuditLog(path / "audit.jsonl")
        self.logouts = path / "ended"
        self.known_tokens = path / "shared-tokens.json"

    def create(self) -> None:
        """Create the directory with mode 0700, and its `.gitignore`.

        Raises `ConfigurationError` if others can write to the directory.
        """
        require_posix("the directory for tokens and the audit log")
        try:
            self.path.mkdir(mode=0o700, exist_ok=True)
            dir_stat = self.path.stat()
        except OSError as error:
            raise ConfigurationError(
                f"the directory {self.path} for tokens and the audit log cannot be created: "
                f"{error.strerror}: set another as `folder` of the table [serve]"
            ) from error
        if dir_stat.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
            raise ConfigurationError(
                f"other users may write in {self.path}, and could give themselves access: `chmod "
                f"go-w {self.path}`"
            )
        with suppress(OSError):  # it exists, or the directory is read-only
            self._write_gitignore()

    def _write_gitignore(self) -> None:
        """Keep the state out of Git, by name: the directory may have the user's files too."""
        names = self.tokens.path.name, self.known_tokens.name, SESSION_KEY_FILE
        patterns = [*names, *(f"{name}.*.new" for name in names)]
        patterns += [f"{self.audit.path.name}*", self.logouts.name, "lock"]
        if all(any(fnmatch(name, each) for each in patterns) for name in os.listdir(self.path)):
            patterns.append(".gitignore")  # among other files, the user may add to it and commit it
        lines = ["# Syncpoint's keys, tokens and audit log.", *(f"/{each}" for each in patterns)]
        path = self.path / ".gitignore"
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        try:
            with os.fdopen(descriptor, "w") as file:
                file.write("\n".join(lines) + "\n")
        except OSError:
            path.unlink()  # an incomplete file would be kept as the user's own
            raise

    def link(self, target: Path) -> None:
        """Make `target` a second name of the directory. This can be repeated."""
        real = self.path.resolve()
        try:
            if target.resolve() == real:
                return
            if not target.exists():
                target.unlink(missing_ok=True)  # a link left by an earlier move
            else:
                target.rmdir()  # fails unless it is empty
            target.symlink_to(real)
        except OSError as error:
            raise ConfigurationError(
                f"the tokens in {self.path} cannot be moved to {target}: {error.strerror}; correct "
                f'that, or set `folder = "{real}"` in the table [serve]. The log was not copied'
            ) from error

    @staticmethod
    def swap(link: Path) -> bool:
        """Exchange a link and its directory; return False if the directory cannot be renamed."""
        if link.is_symlink():
            real = link.resolve()
            link.unlink()
            try:
                real.rename(link)
            except OSError:
                link.symlink_to(real)
                return False
            real.symlink_to(link.absolute())  # so that both names have the same revocations
        return True

    def create_token(
        self,
        by: Principal,
        name: str,
        role: Role,
        days: float,
        may_start: Sequence[str] | None = None,
    ) -> tuple[AccessToken, str]:
        """Create a token, recording the action in the audit log first."""
        self.create()
        unit = "day" if days == 1 else "days"
        target = f"{name}, {role}, for {days:g} {unit}"
        if may_start is not None:
            target += f", {describe_start_limit(may_start)}"
        with self.audit.action_sync(by, "create token", target):
            return self.tokens.create(name, role, days, may_start)

    def revoke_token(self, by: Principal, name_or_id: str) -> list[AccessToken]:
        """Revoke tokens by name or id, recording the action in the audit log first."""
        self.create()
        with self.audit.action_sync(by, "revoke token", name_or_id):
            return self.tokens.revoke(name_or_id)

    def end_sessions(self, by: Principal, user: str) -> dict[str, int]:
        """End a single sign-on user's sessions, auditing that first, and return the logouts."""
        self.create()
        with self.audit.action_sync(by, "end sessions", user):
            return record_logouts(self.logouts, build_user_logouts(user, now_ms()))

    def session_key(self) -> bytes:
        """Return the key that signs sessions, generating and storing it on first use."""
        path = self.path / SESSION_KEY_FILE
        with exclusive_file_lock(self.path / "lock"):
            # An empty key would allow forged cookies.
            if not path.exists() or path.stat().st_size == 0:
                replace_file(path, secrets.token_bytes(KEY_BYTES))
            return path.read_bytes()
