"""The text of the button that confirms an action, which names the action's target."""

from __future__ import annotations

from collections.abc import Mapping

from ...admin.bulk import BulkResult
from ..api.endpoints import ActionEndpoint
from ..api.schemas import ActionResult

_VERBS = {"free": "Release", "forget": "Acknowledge"}
_PHRASES = {
    "succeed": "Mark as succeeded in",
    "fail": "Mark as failed in",
    "skip": "Skip the compensation in",
    "discard": "Discard the rows of",
    "send": "Send the event to",
}
_BRANCH_ACTIONS = {
    "commit": "Commit branch {}",
    "rollback": "Roll back branch {}",
    "lost": "Record branch {} as lost",
}


def label_confirmation(
    action: ActionEndpoint, target: str, form: Mapping[str, str], preview: ActionResult | BulkResult
) -> str:
    """Return a text such as `Release lock nightly` or `Resume 12 sagas`."""
    if action.path == "/sagas":
        return f"Enqueue {form['function']}"
    collection, *_, verb = action.path.strip("/").split("/")
    verb = form.get("verb", verb)
    if verb in _BRANCH_ACTIONS:
        return _BRANCH_ACTIONS[verb].format(form.get("branch") or f"of transaction {target}")
    phrase = _VERBS.get(verb) or _PHRASES.get(verb) or verb.capitalize()
    noun = collection.removesuffix("s")
    if isinstance(preview, BulkResult):
        return f"{phrase} {preview.done:,} {noun if preview.done == 1 else collection}"
    return f"{phrase} {noun} {preview.labels.get(target, target)}"
