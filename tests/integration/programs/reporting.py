"""The context managers through which a running program reports to the model."""

from __future__ import annotations

from contextlib import nullcontext


class Locked:
    """A context manager whose entry and exit hold the model's lock, for programs with threads."""

    def __init__(self, lock, manager):
        self._lock = lock
        self._manager = manager

    def __enter__(self):
        with self._lock:
            return self._manager.__enter__()

    def __exit__(self, *exception):
        with self._lock:
            return self._manager.__exit__(*exception)


class Execution:
    """One execution of a statement. `inside()` surrounds each run of its body."""

    def __init__(self, frame, node):
        model = frame.model
        model.executions[node.number] += 1
        count = model.executions[node.number]
        self.is_first_time = count == 1
        failure = getattr(node, "failure", "")
        fails = failure and (self.is_first_time or not node.once)
        self.tag = failure if fails else f"{model.run}-t{node.number}.{count}"
        self.enter_body = lambda: nullcontext(frame)
        self._lock = model.lock

    def inside(self):
        return Locked(self._lock, self.enter_body())


class Deferred:
    """A block that spans the code between two reports, such as the flush at a block's end."""

    def __init__(self):
        self._manager = None

    def enter(self, manager):
        self._manager = manager
        manager.__enter__()

    def leave(self):
        self.__exit__(None, None, None)

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        manager, self._manager = self._manager, None
        return manager is not None and manager.__exit__(*exception)
