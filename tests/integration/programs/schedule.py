"""Run a program's tasks or threads in an order that its seed chooses.

Each task waits for its turn before each step. Once all are waiting, the one whose step has the
lowest rank continues. Others may start directly after it, so that their statements wait for the
shared connection while its own runs. Tasks then race in the same way in each run. Threads do so
only if their steps do not overlap.

A rank depends only on the seed and the statement, so the order survives the removal of others.
"""

from __future__ import annotations

import asyncio
import contextvars
import random
import threading
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass


@dataclass(eq=False)
class Turn:
    rank: float
    overlaps: bool
    start: Callable[[], object]


class Schedule:
    """The turns of one run. `finished` is set when the request and all its tasks have ended."""

    def __init__(self, program):
        self.finished = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._program = program
        self._lock = threading.RLock()
        self._running = 1
        self._waiting = []

    def end_request(self):
        self._add_running(-1)

    def release_all(self):
        """Start all waiting steps, since a running one may need a lock that their tasks hold."""
        with self._lock:
            while self._waiting:
                self._start_next()

    def _wait_for_turn(self, number, start):
        chooser = random.Random(self._program.order * 1000 + number)
        turn = Turn(chooser.random(), chooser.random() < self._program.overlap, start)
        with self._lock:
            self._waiting.append(turn)
            self._waiting.sort(key=lambda each: each.rank)
            self._add_running(-1)
        return turn

    def _add_running(self, count):
        with self._lock:
            self._running += count
            if self._running:
                return
            if not self._waiting:
                self._loop.call_soon_threadsafe(self.finished.set)
                return
            self._start_next()
            while self._waiting and self._waiting[0].overlaps:
                self._start_next()

    def _start_next(self):
        self._running += 1
        self._waiting.pop(0).start()

    def _follow(self, children, how):
        """Count the children as running, and their parent again once it stops waiting for them."""
        remaining = set(children)
        is_parent_waiting = how != "start" and bool(children)

        def end(child):
            nonlocal is_parent_waiting
            has_failed = child.cancelled() or child.exception() is not None
            with self._lock:
                remaining.remove(child)
                if is_parent_waiting and (not remaining or (has_failed and how == "gather")):
                    is_parent_waiting = False
                else:
                    self._add_running(-1)

        with self._lock:
            self._running += len(children) - is_parent_waiting
            for child in children:
                child.add_done_callback(end)


class TaskSchedule(Schedule):
    async def take_turn(self, number):
        started = self._loop.create_future()

        def start():
            if not started.done():
                started.set_result(None)

        # Deferred, or else the last task to arrive would overtake those of a lower rank.
        turn = self._wait_for_turn(number, lambda: self._loop.call_soon(start))
        try:
            await started
        finally:
            if turn in self._waiting:  # it was cancelled
                self._waiting.remove(turn)
                self._running += 1

    async def run_in_task_group(self, *functions):
        async with asyncio.TaskGroup() as group:
            self._follow([group.create_task(function()) for function in functions], "group")

    async def gather(self, *functions):
        await asyncio.gather(*self._start(functions, "gather"))

    async def start_tasks(self, *functions):
        self._start(functions, "start")

    def _start(self, functions, how):
        tasks = [asyncio.create_task(function()) for function in functions]
        self._follow(tasks, how)
        return tasks


class ThreadSchedule(Schedule):
    threads = futures.ThreadPoolExecutor(64)

    def take_turn(self, number):
        started = threading.Event()
        self._wait_for_turn(number, started.set)
        started.wait()

    def run_in_task_group(self, *functions):
        children = self._start(functions, "group")
        futures.wait(children)
        for child in children:
            child.result()

    def gather(self, *functions):
        for child in futures.as_completed(self._start(functions, "gather")):
            child.result()

    def start_tasks(self, *functions):
        self._start(functions, "start")

    def _start(self, functions, how):
        with self._lock:  # no thread may wait for its turn before it has been counted
            children = [
                self.threads.submit(contextvars.copy_context().run, function)
                for function in functions
            ]
            self._follow(children, how)
        return children
