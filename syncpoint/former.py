"""Support for the import names of release 0.1.0: `coordinator`, `participants` and `saga`.

Each of the three names is a package of aliases, which `syncpoint/_legacy.py` lists. A wheel
installs a copy of this file as `coordinator.py`, `participants.py` and `saga.py`, and each copy
replaces itself with its package when it is imported. An application's own package of the same name
takes precedence.

This file imports only the standard library, so that loading an application's package does not
import Syncpoint.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Iterator
from functools import cache, partial
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from os.path import exists, isdir  # Unlike the methods of Path, these ignore permission errors.
from pathlib import Path
from types import ModuleType

_PACKAGE = Path(__file__).parent / ("" if __name__ == "syncpoint.former" else "syncpoint")
_TABLE = _PACKAGE / "_legacy.py"


class _AliasImporter(Loader):
    """Path entry finder and loader for the aliases in one package of release 0.1.0.

    The `__path__` of such a package ends with the entry `<path of the table>/<package>`. As a path
    hook, this class accepts only those entries, so it takes no part in any other import.
    """

    def __init__(self, entry: str) -> None:
        if Path(entry).parent != _TABLE:
            raise ImportError("not a package of aliases", path=entry)
        self._package = Path(entry).name

    def find_spec(self, name: str, target: ModuleType | None = None) -> ModuleSpec | None:
        # Python holds its global import lock here, so importing Syncpoint could deadlock.
        if name == "coordinator.__main__":
            return spec_from_file_location(name, _PACKAGE / "coordinator" / "__main__.py")
        if name in _load_table().PACKAGES:
            return _package_spec(name)
        return ModuleSpec(name, self) if name in _load_table().MODULES else None

    def iter_modules(self, prefix: str = "") -> Iterator[tuple[str, bool]]:
        """Yield the name of each alias and whether it is a package, for `pkgutil`."""
        table = _load_table()
        for name in sorted((*table.PACKAGES, *table.MODULES)):
            package, _, child = name.rpartition(".")
            if package == self._package:
                yield prefix + child, name in table.PACKAGES

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in _load_table().PACKAGES:
            _alias_package(module)
        else:
            _alias_module(module.__name__)


def load_package(name: str) -> None:
    """Put the application's package `name` into `sys.modules`, or else the package of aliases."""
    spec = _find_application_module(name)
    if spec is not None:
        _execute(spec)
        return
    if _AliasImporter not in sys.path_hooks:
        sys.path_hooks.insert(0, _AliasImporter)
    if portions := _namespace_portions(name):
        _load_namespace_package(name, portions)
    else:
        _execute(_package_spec(name))


@cache
def _load_table() -> ModuleType:
    """Execute `_legacy.py` without importing its package."""
    loader = SourceFileLoader("syncpoint._legacy", str(_TABLE))
    table = ModuleType(loader.name)
    loader.exec_module(table)
    return table


def _package_spec(name: str) -> ModuleSpec:
    entry = str(_TABLE / name)
    spec = ModuleSpec(name, _AliasImporter(entry), origin=str(_TABLE))
    spec.has_location = True
    spec.submodule_search_locations = [entry]
    return spec


def _alias_module(name: str) -> None:
    """Make the module `name`, which is being imported, the same object as its current module."""
    table = _load_table()
    module = import_module(table.MODULES[name])
    for old, new in table.RENAMED.get(name, {}).items():
        setattr(module, old, getattr(module, new))
    _replace(name, module)


def _alias_package(package: ModuleType) -> None:
    """Forward attribute lookups on a package of release 0.1.0 to its current package.

    The two remain separate objects. With the current `__path__`, Python would execute the
    submodules a second time under the old name and duplicate their classes.
    """
    target = f"syncpoint.{package.__name__}"
    import_module(target)
    _forward_attributes(package, target)


def _forward_attributes(package: ModuleType, target: str) -> None:
    def get_attribute(attribute: str) -> object:
        submodule = f"{package.__name__}.{attribute}"
        if attribute.isidentifier() and not attribute.startswith("_") and find_spec(submodule):
            return import_module(submodule)
        if attribute == "__all__" or not attribute.startswith("__"):
            return getattr(import_module(target), attribute)
        raise AttributeError(f"module {package.__name__!r} has no attribute {attribute!r}")

    def list_attributes() -> list[str]:
        return sorted({*vars(package), *getattr(package, "__all__", ())})

    vars(package).update(__getattr__=get_attribute, __dir__=list_attributes)


def _find_application_module(name: str) -> ModuleSpec | None:
    """Find the module or regular package that Python would import if Syncpoint were absent.

    It may be later on `sys.path`, or behind the finder of an editable installation.
    """
    finders = sys.meta_path
    later = finders[finders.index(PathFinder) + 1 :] if PathFinder in finders else []
    spec = PathFinder.find_spec(name, [entry for entry in sys.path if not _has_syncpoint(entry)])
    if spec is not None:
        return None if spec.loader is None else spec  # Namespace packages have no loader yet.
    specs = (finder.find_spec(name, None) for finder in later if hasattr(finder, "find_spec"))
    return next((spec for spec in specs if spec is not None and spec.loader is not None), None)


def _has_syncpoint(entry: str) -> bool:
    """Return True if this entry of `sys.path` holds any release of Syncpoint."""
    names = ("syncpoint/former.py", "syncpoint-0.1.0.dist-info")
    return any(exists(Path(entry, name)) for name in names)


def _namespace_portions(name: str) -> list[str]:
    directories = (Path(entry, name).absolute() for entry in sys.path)
    return [str(path) for path in directories if isdir(path) and not exists(path / "__init__.py")]


def _load_namespace_package(name: str, portions: list[str]) -> None:
    """Combine directories that have no `__init__.py` with the aliases, which come last.

    Such a directory may be an application's namespace package, or an unrelated directory in a
    program that needs the aliases. The combined package serves both.
    """
    # The loader is never executed. It lets `importlib.resources` find the application's files.
    spec = ModuleSpec(name, SourceFileLoader(name, str(Path(portions[0], "__init__.py"))))
    spec.submodule_search_locations = [*portions, str(_TABLE / name)]
    package = module_from_spec(spec)
    _forward_attributes(package, f"syncpoint.{name}")
    _replace(name, package)


def _execute(spec: ModuleSpec) -> None:
    assert spec.loader is not None
    module = module_from_spec(spec)
    # As in importlib, this flag makes other threads wait instead of using a half-executed module.
    vars(spec)["_initializing"] = True
    try:
        _replace(spec.name, module)
        spec.loader.exec_module(module)
    finally:
        vars(spec)["_initializing"] = False


def _replace(name: str, module: ModuleType) -> None:
    """Put `module` into `sys.modules` in place of the module that is being imported as `name`.

    A thread that is already waiting for that import receives the replaced module, which therefore
    forwards attribute lookups.
    """
    replaced = sys.modules.get(name)
    sys.modules[name] = module
    if replaced is not None:
        vars(replaced)["__getattr__"] = partial(getattr, module)


def _run_as_main(name: str) -> None:
    """Implement `python -m name`."""
    spec = _find_application_module(name)
    if spec is not None and spec.origin and spec.submodule_search_locations is None:
        runpy.run_path(spec.origin, run_name="__main__")
    else:
        load_package(name)
        runpy.run_module(name, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _run_as_main(Path(__file__).stem)
elif __name__ != "syncpoint.former":
    load_package(__name__)
