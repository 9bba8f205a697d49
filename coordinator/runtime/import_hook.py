"""Follow the optional libraries that the application imports, without importing them first."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_callbacks: dict[str, Callable[[], None]] = {}


def get_imported(name: str) -> Any:
    """Return a module, or None if it is not loaded or if some thread is still executing it."""
    module = sys.modules.get(name)
    if module is None or getattr(getattr(module, "__spec__", None), "_initializing", False):
        return None
    return module


def has_class(value: object, module: str, name: str) -> bool:
    """Like `isinstance`, but import no library, and evaluate no proxy such as `current_app`."""
    return getattr(sys.modules.get(module), name, None) in type(value).__mro__


def call_when_imported(name: str, callback: Callable[[], None]) -> None:
    """Call an idempotent function now if the module is loaded, and otherwise after its import."""
    if sys.modules.get(name) is not None:
        importlib.import_module(name)  # waits if another thread is still executing it
        callback()
        return
    _callbacks[name] = callback
    if _finder not in sys.meta_path:
        # It is never removed, since an import in another thread could then skip a finder.
        sys.meta_path.insert(0, _finder)


class _CallbackFinder:
    """Leaves the search to the later finders, such as those of tracers, and wraps their loader."""

    def __init__(self) -> None:
        self._searching: set[str] = set()  # the interpreter holds its import lock meanwhile

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in _callbacks or name in self._searching:
            return None
        self._searching.add(name)  # a later finder may ask all the others again
        try:
            later = sys.meta_path[sys.meta_path.index(self) + 1 :]
            specs = (
                each.find_spec(name, path, target) for each in later if hasattr(each, "find_spec")
            )
            spec = next(filter(None, specs), None)
        finally:
            self._searching.discard(name)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            loader: Any = _CallbackLoader(spec.loader, _callbacks[name])
            spec.loader = loader
        return spec


class _CallbackLoader:
    """A proxy of one module's loader. The loader itself may be shared, and so is left unchanged."""

    def __init__(self, loader: Any, callback: Callable[[], None]) -> None:
        self._loader = loader
        self._callback = callback

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        for owner, name in ((module, "__loader__"), (module.__spec__, "loader")):
            if getattr(owner, name, None) is self:  # otherwise a tracer has wrapped this proxy
                setattr(owner, name, self._loader)
        self._loader.exec_module(module)
        self._callback()


_finder = _CallbackFinder()
