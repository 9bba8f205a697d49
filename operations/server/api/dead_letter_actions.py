"""Retry or discard one dead letter, those with an equal error, or all, for the API and pages.

A preview's version lists the ids that it found. No process stores a preview, so any daemon can
confirm it, and a later dead letter cannot be among its targets.
"""

from __future__ import annotations

import zlib
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import accumulate, pairwise
from typing import Annotated

import msgspec

from syncpoint._console import ExitCode
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.runtime.log_setup import describe_error_type
from syncpoint.coordinator.runtime.temporary_errors import is_driver_error

from ...admin.bulk import compute_digest
from ..errors import HTTPProblem
from ..monitor.dead_letters import MAX_GROUPED, ErrorIndex, limit_read
from ..monitor.poller import ClusterPoller
from .consumers import LetterId, find_group, get_consumer_page
from .dead_letters import get_dead_letter_page, report_missing_letter
from .schemas import ActionResult
from .transactions import ActionRequest, validate_reason

_MAX_VERSION_BYTES = 9 * MAX_GROUPED + 100
_Gaps = list[Annotated[int, msgspec.Meta(ge=1)]]
_RELOAD = "reload the group's page and decide based on the current state"
_CONSEQUENCES = {
    "retry": (
        "The handler's work and the deletion of the dead letter commit in one transaction.",
        "If the handler fails again, the dead letter stays, with its new error.",
    ),
    "discard": ("The handler does not run, and the record is deleted. This cannot be undone.",),
}
_LEAVES_OUT = "It is left out if the group has handled a later record with its key by then."
_OVERWRITES = "It can overwrite the work of a later record with the same key."


class DeadLetterRequest(ActionRequest, frozen=True, kw_only=True):
    """Request to act on the dead letter `id` of the group `name`, on those with `error`, or `all`.

    `name` is `participant/group`, and `error` is from the group's `errors`. Only those that the dry
    run found are affected, unless they were chosen by an error that has changed. A retry leaves out
    those that are or may be superseded, unless `include_superseded` is true in the dry run and in
    its confirmation. `all` takes the oldest 200,000.
    """

    name: str
    id: LetterId | None = None
    error: str = ""
    all: bool = False
    include_superseded: bool = False

    @property
    def about(self) -> str:
        """The target for the audit log, without the digest, which could confirm a guess."""
        return self.name if self.id is None else f"{self.name} {self.id}"


class DeadLetterResult(ActionResult, frozen=True, kw_only=True):
    """Result of an action on `matching` dead letters. `page` shows how a retry proceeds.

    `skipped` counts those that were gone or had another error by the time of the confirmation.
    `affected` has the first ids, and `records` adds their origins and masked keys. `message` is
    that of the oldest one's error. `superseded` counts those that a retry leaves out, because they
    are or may be superseded.
    """

    matching: int
    page: str
    skipped: int = 0
    affected: Sequence[str] = ()
    message: str = ""
    superseded: int = 0
    records: Sequence[str] = ()

    @property
    def audit_targets(self) -> Sequence[str]:
        return self.records


async def act_on_dead_letters(
    coordinator: Coordinator, poller: ClusterPoller, verb: str, request: DeadLetterRequest
) -> DeadLetterResult:
    """Preview an action, or apply it to the unchanged dead letters of its preview."""
    # The dashboard asks for the reason only on the preview of a group.
    validate_reason(request.reason or ("preview" if request.dry_run else ""))
    if [request.id is not None, bool(request.error), request.all].count(True) != 1:
        detail = "the dead letters are not chosen in one way"
        raise HTTPProblem(400, detail, "send id, error or all")
    if not (request.version or request.dry_run):
        raise HTTPProblem(400, "the version is missing", "send the one that the dry run returned")
    events, group = find_group(poller, request.name)
    index = poller.dead_letters.open_index(events, group)
    ids, digest, message = await _find_targets(index, request)
    is_limited = request.all and len(ids) >= MAX_GROUPED
    includes = request.include_superseded
    scope = compute_digest(verb, request.name, request.id, digest, includes)
    skipped = 0
    if not request.dry_run:
        previewed = _parse_version(request.version, scope)
        ids = sorted(set(ids).intersection(previewed))
        skipped = len(previewed) - len(ids)
    if not ids:
        raise HTTPProblem(409, "these dead letters are gone, or have another error", _RELOAD)

    from ...admin.consumer_actions import DiscardDeadLetters, RequestRetry  # needs aiokafka

    action: RequestRetry | DiscardDeadLetters
    consequences: Sequence[str] = _CONSEQUENCES[verb]
    if verb == "retry":
        action = RequestRetry(coordinator, events, group.group, ids, include_superseded=includes)
        consequences = [*consequences, _OVERWRITES if includes else _LEAVES_OUT]
    else:
        action = DiscardDeadLetters(coordinator, events, group.group, ids)
    with _translate_driver_errors():
        code, said = await action.preview()
    if code:
        detail, _, fix = said.partition(". Fix: ")
        raise HTTPProblem(409, detail, fix or _RELOAD)
    if is_limited:
        consequences = [*consequences, f"This takes the oldest {MAX_GROUPED:,}. Repeat it later."]
    superseded = action.to_json().get("superseded", 0)
    page = get_consumer_page(request.name)
    if request.id is not None and (request.dry_run or verb == "retry"):
        page = get_dead_letter_page(request.name, request.id)
    if request.dry_run:
        return DeadLetterResult(
            dry_run=True,
            said=f"this would {said}",
            consequences=consequences,
            version=_build_version(ids, scope),
            matching=len(ids),
            page=page,
            message=message,
            superseded=superseded,
        )
    try:
        with _translate_driver_errors():
            code, said = await action.apply(lambda done, total: None)
    finally:
        index.expire()
    if skipped:
        said += f"; skipped {skipped:,} that changed after the preview"
    return DeadLetterResult(
        dry_run=False,
        said=said,
        left="preview the action again for the rest" if code == ExitCode.FAILED else "",
        matching=len(ids) + skipped,
        page=page,
        skipped=skipped,
        superseded=superseded,
        affected=action.list_changed_ids(),
        records=action.list_affected(),
    )


async def _find_targets(
    index: ErrorIndex, request: DeadLetterRequest
) -> tuple[Sequence[int], str, str]:
    """Return the ids that a request selects now, and the digest and the message of their error."""
    if request.all:
        return await index.list_ids(), "all", ""
    if request.id is None:
        await index.refresh()
        ids = index.list_members(request.error)
        errors = await limit_read(index.reader.read_errors, ids[:1])
        return ids, request.error, errors[0].message if errors else ""
    for error in await limit_read(index.reader.read_errors, [request.id]):
        return [error.id], error.digest, error.message
    raise report_missing_letter(request.name, request.id)


def _build_version(ids: Sequence[int], scope: bytes) -> str:
    gaps = [later - earlier for earlier, later in pairwise([0, *ids])]
    return urlsafe_b64encode(zlib.compress(msgspec.msgpack.encode((scope, gaps)))).decode()


def _parse_version(version: str, scope: bytes) -> list[int]:
    """Return the ids of a preview, or raise a problem unless that had the same scope."""
    with suppress(ValueError, zlib.error, msgspec.DecodeError):
        data = zlib.decompressobj().decompress(urlsafe_b64decode(version), _MAX_VERSION_BYTES)
        previewed_scope, gaps = msgspec.msgpack.decode(data, type=tuple[bytes, _Gaps])
        if previewed_scope == scope:
            return list(accumulate(gaps))
    detail = "the version is not from a dry run of this action, or the error has changed since"
    raise HTTPProblem(409, detail, "repeat the dry run, and send its version")


@contextmanager
def _translate_driver_errors() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        if not is_driver_error(error):
            raise
        cause = describe_error_type(error)
        raise TransactionError(f"the outbox's database failed with {cause}") from error
