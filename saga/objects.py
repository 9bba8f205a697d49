"""The instances whose methods are steps and sagas: one per class in each process.

`self` is not recorded. The process that continues a saga uses its own registered instance, so a
call through any other instance would run on a different object after a crash.
"""

from __future__ import annotations

from syncpoint.coordinator.errors import ConfigurationError


class InstanceRegistry:
    """Maps each class, including base classes, to its registered instance."""

    def __init__(self) -> None:
        self._by_class: dict[type, object] = {}

    def register(self, instance: object) -> None:
        """Use this instance for its class and all its base classes."""
        for cls in type(instance).__mro__[:-1]:
            self._by_class[cls] = instance

    def get(self, cls: type, method_name: str) -> object:
        """Return the instance for a method of `cls`, or raise `ConfigurationError`."""
        instance = self._by_class.get(cls)
        if instance is None:
            raise ConfigurationError(
                f"{method_name} is a method, and this process has no {cls.__name__} for it: call "
                f"sagas.register(...) with the {cls.__name__} where you make it"
            )
        return instance

    def check_registered(self, instance: object, cls: type, method_name: str) -> None:
        """Raise `ConfigurationError` unless `instance` is the one registered for `cls`."""
        if self.get(cls, method_name) is not instance:
            raise ConfigurationError(
                f"{method_name} was called on another {cls.__name__} than the one that was "
                "given to "
                "sagas.register(...), which a saga uses after a crash: register this one"
            )
