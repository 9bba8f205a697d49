"""The thread that performs all access to an SQLite log in a process, and its batch queue.

Each batch is one transaction with one fsync, and results are delivered after the commit. The queue
is FIFO and also carries reads, so they see every acknowledged write.

An SQLite error fails the whole batch, with a separate `LogUnavailable` for each caller. After an
I/O error or corruption, this process stops using the file. While the disk is full, the thread
periodically probes for free space.

WAL mode with `synchronous=FULL` makes each result durable. The file is closed before a fork and
reopened by the next batch: SQLite tracks locks in process memory, so a child would mistake its
parent's locks for its own and lose its records when the parent closes the file.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from weakref import WeakSet

import apsw
import msgspec

from ...errors import ConfigurationError, LogUnavailable, TransactionError
from ...model import LogId
from ...runtime.greenlets import CooperativeLock, call_in_native_thread
from ...runtime.log_setup import emit
from ...runtime.posix import register_at_fork
from ..base import LogIdentity
from ..rows import EncodedProposal
from . import file, schema
from .file_systems import unknown_file_system
from .jobs import (
    JobFailure,
    WriterBatch,
    WriterJob,
    deliver_outcomes,
    disk_full_failure,
    unavailable_failure,
)
from .lock_file import FileLock, MovedFileDetector, require_file_locks
from .store import SQLiteStore

logger = logging.getLogger("syncpoint.log")


LOCK_TIMEOUT_SECONDS = 5.0
CHECKPOINT_FRAMES = 1_000
"""About 4 MiB of write-ahead log. A checkpoint takes a few milliseconds and follows delivery."""
DISK_FULL_PROBE_INTERVAL = 1.0
"""Seconds between probes for free space while the disk is full."""


class Statistics(msgspec.Struct):
    """Counters since the file was opened. Each write transaction is one fsync."""

    proposals: int = 0
    write_transactions: int = 0


class SQLiteWriter:
    """The writer thread of one file, shared by all logs in this process that have it open."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.statistics = Statistics()
        self.forked = False
        self.users = 0
        self.full = ""
        """The error message while the disk is full, else empty."""
        self._next_probe_at = 0.0
        self._queue: queue.SimpleQueue[WriterBatch | None] = queue.SimpleQueue()
        self._notify_stopped: Callable[[], object] = lambda: None
        """Wakes the caller of `release` when the thread ends."""
        self._lock: FileLock | None = None
        self._connection: apsw.Connection | None = None
        self._store: SQLiteStore | None = None
        self._identity: LogIdentity | None = None
        self._move_detector: MovedFileDetector | None = None
        self._last_pause: tuple[int, int] | None = None
        self.fatal_reason: str | None = None
        self._stopped = False
        self._in_use = threading.Lock()
        self._suspended = False
        self._frames = 0
        self._checkpoint_at = CHECKPOINT_FRAMES
        # A daemon thread lets a program exit without closing the log; `_stop_all` stops it then.
        self._thread = threading.Thread(
            target=self._run, name=f"decision log {path.name}", daemon=True
        )

    @classmethod
    def acquire(cls, path: Path) -> SQLiteWriter:
        """Return the file's writer, starting it on first use. The caller must `release` it."""
        require_file_locks()
        with _registry_lock:
            reason = _broken_files.get(path)
            if reason is not None:
                raise ConfigurationError(reason)
            writer = _writers.get(path)
            if writer is None:
                writer = _writers[path] = cls(path)
                _running.add(writer)
                writer._thread.start()
            writer.users += 1
            return writer

    async def release(self, *, wait: bool = True) -> None:
        """Release one use. After the last, the thread empties the queue and closes the file."""
        if self.forked:
            return
        with _registry_lock:
            self.users -= 1
            last = self.users == 0
            if last and _writers.get(self.path) is self:
                del _writers[self.path]
        if last:
            ended = asyncio.Event()
            self._notify_stopped = partial(
                asyncio.get_running_loop().call_soon_threadsafe, ended.set
            )
            self._queue.put(None)
            if wait:
                await ended.wait()
                self._thread.join()

    def stop(self) -> None:
        """Block until the thread has run the queued batches and closed the file."""
        self._queue.put(None)
        self._thread.join()

    def unavailable_error(self) -> Exception | None:
        """Return the error for new requests after a fork or a shutdown, else None."""
        if self.forked:
            reason = (
                "was opened before this process was forked: open one in the child, after the fork"
            )
            return ConfigurationError(f"the decision log {self.path} {reason}")
        return LogUnavailable(self._closed_message()) if self._stopped else None

    def submit(self, batch: WriterBatch) -> None:
        """Queue a batch. Its outcomes are delivered to its event loop."""
        self._queue.put(batch)
        # Checked after the put, because the thread may have emptied its queue for the last time.
        if self._stopped:
            self._fail_queued_batches()

    def _fail_queued_batches(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                batch = self._queue.get_nowait()
                if batch is not None:
                    deliver_outcomes(
                        batch,
                        [unavailable_failure(self._closed_message(), None) for _ in batch.jobs],
                    )

    def _closed_message(self) -> str:
        return f"the decision log {self.path} is closed"

    def _run(self) -> None:
        try:
            while (batch := self._next_batch()) is not None:
                with self._in_use:
                    outcomes = call_in_native_thread(self._run_batch, batch)
                deliver_outcomes(batch, outcomes)
                if self._frames >= self._checkpoint_at:
                    with self._in_use:
                        call_in_native_thread(self._checkpoint)
        finally:
            self._stopped = True
            with self._in_use:
                self._close()
            with _registry_lock:
                _running.discard(self)
            self._fail_queued_batches()
            with contextlib.suppress(RuntimeError):  # the loop is closed, so no caller is waiting
                self._notify_stopped()

    def _next_batch(self) -> WriterBatch | None:
        """Wait for the next batch. While the disk is full, probe for free space meanwhile."""
        while self.full:
            seconds = self._next_probe_at - time.monotonic()
            if seconds <= 0:
                with self._in_use:
                    self._probe_disk_space()
                continue
            with contextlib.suppress(queue.Empty):
                return self._queue.get(timeout=seconds)
        return self._queue.get()

    def _probe_disk_space(self) -> None:
        """Test for free space with a write that changes nothing."""
        self._next_probe_at = time.monotonic() + DISK_FULL_PROBE_INTERVAL
        try:
            self._open()
            with self._locked() as (connection, _):
                connection.execute(f"PRAGMA application_id = {schema.APPLICATION_ID}")
        except apsw.Error as error:
            self._handle_error(error)
        except TransactionError:
            return  # the next request reports the error
        else:
            self._clear_disk_full()

    def _clear_disk_full(self) -> None:
        if self.full:
            self.full = ""
            message = "{path}: disk space is available again"
            emit(logger, logging.INFO, "room-again", message, path=str(self.path))

    def _run_batch(self, batch: WriterBatch) -> Sequence[object]:
        """Run a batch, and return one outcome per job."""
        jobs = batch.jobs
        try:
            self._open()
            return self._transact(batch)
        except ConfigurationError as error:
            return [JobFailure(ConfigurationError(str(error))) for _ in jobs]
        except LogUnavailable as error:
            return [unavailable_failure(str(error), error.__cause__) for _ in jobs]
        except apsw.Error as error:
            reason = self._handle_error(error)
            if self.full != reason:
                return [unavailable_failure(reason, error) for _ in jobs]
            is_uncommitted = file.is_certainly_uncommitted(error)
            return [disk_full_failure(reason, error, nothing_written=is_uncommitted) for _ in jobs]
        except Exception as error:
            message = "{path}: a batch failed"
            emit(
                logger, logging.ERROR, "batch-failed", message, path=str(self.path), exc_info=error
            )
            return [
                unavailable_failure(f"a batch of {self.path} failed: {error}", error) for _ in jobs
            ]

    def _open(self) -> None:
        """Open the file unless it is open. Like all file access, this runs in the writer thread."""
        if self._connection is not None or self.fatal_reason is not None:
            return
        file.check_location(self.path)
        if (kind := unknown_file_system(self.path)) is not None:
            reason = f"it is {file.describe_unknown_file_system(kind)}; {file.LOCAL_DISK_HINT}"
            message = "{path}: {reason}"
            emit(
                logger,
                logging.WARNING,
                "unknown-file-system",
                message,
                path=str(self.path),
                reason=reason,
                kind=kind,
            )
        lock_path = self.path.with_name(self.path.name + ".lock")
        try:
            self._lock = self._lock or FileLock(lock_path)
        except OSError as error:
            raise ConfigurationError(
                f"the decision log {self.path} cannot be used: {lock_path} cannot be opened for "
                f"writing ({error.strerror}); give this user permission to write in that directory"
            ) from error
        self._lock.acquire(LOCK_TIMEOUT_SECONDS)
        try:
            if self._suspended:
                self._check_files_not_moved()
            self._connection, self._identity = file.open_file(self.path, self._lock.read_note())
            self._suspended = False
            self._move_detector = MovedFileDetector(self.path, self._lock)
            self._store = SQLiteStore(self._connection, self._identity.id)
            self._connection.set_wal_hook(self._count_frames)
            if file.REPLACED in (note := self._lock.read_note()):
                self._lock.write_note(note.partition(file.REPLACED)[0])
        finally:
            self._lock.release()

    def _count_frames(self, connection: apsw.Connection, name: str, frames: int) -> int:
        self._frames = frames
        return apsw.SQLITE_OK

    @contextlib.contextmanager
    def _locked(
        self, jobs: Sequence[WriterJob] = ()
    ) -> Iterator[tuple[apsw.Connection, SQLiteStore]]:
        """Hold the file lock, and yield the open connection and its store.

        If one of `jobs` writes, wait for a reader's pause first, but not for a second one.
        """
        connection = self._connection
        store = self._store
        lock = self._lock
        if self.fatal_reason is not None:
            raise LogUnavailable(self.fatal_reason)
        if connection is None or store is None or lock is None:
            raise LogUnavailable(f"the decision log {self.path} is not open")
        lock.acquire(LOCK_TIMEOUT_SECONDS)
        try:
            self._check_files_not_moved()
            assert self._move_detector is not None
            pause = self._move_detector.pause
            if pause and pause != self._last_pause and any(job.writes for job in jobs):
                lock.release()
                self._move_detector.pause_file.wait(pause)
                self._last_pause = pause
                lock.acquire(LOCK_TIMEOUT_SECONDS)
                self._check_files_not_moved()  # again, because the lock was released
            yield connection, store
        finally:
            lock.release()

    def is_intact(self) -> bool:
        """Return whether the file at the log's path is the one that this process can use."""
        detector = self._move_detector
        is_in_place = detector is not None and detector.replaced_inode(self.path) is None
        return is_in_place and self.fatal_reason is None

    def _transact(self, batch: WriterBatch) -> Sequence[object]:
        with self._locked(batch.jobs) as (connection, store):
            changes = connection.total_changes()
            try:
                if batch.rows is not None and store.bulk.write(batch.rows):
                    outcomes = batch.rows.results
                else:
                    writes = any(job.writes for job in batch.jobs)
                    connection.execute("BEGIN IMMEDIATE" if writes else "BEGIN")
                    store.begin()
                    outcomes = [self._run_job(job, connection, store) for job in batch.jobs]
                    connection.execute("COMMIT")
                    # After the commit: a file whose horizon is below the note is a stale copy.
                    if (
                        store.horizon_raised
                        and self._identity is not None
                        and self._lock is not None
                    ):
                        self._lock.write_note(file.format_note(self._identity.id, store.horizon))
            except BaseException:
                self._roll_back(connection)
                raise
        if connection.total_changes() != changes:
            self.statistics.write_transactions += 1
            self._clear_disk_full()
        return outcomes

    def _roll_back(self, connection: apsw.Connection) -> None:
        try:
            if connection.in_transaction:  # after some errors SQLite has done it already
                connection.execute("ROLLBACK")
        except apsw.Error as error:
            self._disable(
                f"a transaction of the decision log {self.path} could not be rolled back "
                f"({error}): restart this process"
            )

    def _run_job(self, job: WriterJob, connection: apsw.Connection, store: SQLiteStore) -> object:
        operation = job.operation
        if isinstance(operation, EncodedProposal):
            return store.propose(operation)
        if operation is None:
            return self._identity
        # An exception that is not from SQLite affects only this job, and undoes only its changes.
        connection.execute("SAVEPOINT work")
        try:
            outcome = operation(store)
        except apsw.Error:
            raise
        except Exception as error:
            connection.execute("ROLLBACK TO work")
            outcome = JobFailure(error)
        connection.execute("RELEASE work")
        return outcome

    def _check_files_not_moved(self) -> None:
        if self._move_detector is None or not self._move_detector.files_in_place():
            reason = (
                f"the decision log {self.path} or its .lock file was moved, deleted or replaced "
                "while it was open: put it back and restart this process"
            )
            self._note_replacement()
            self._disable(reason)
            raise LogUnavailable(reason)

    def _note_replacement(self) -> None:
        """Make later processes refuse a copy of the log, even one with the current horizon."""
        if not (self._move_detector and self._lock and self._identity and self._store):
            return
        inode = self._move_detector.replaced_inode(self.path)
        log = self._identity.id
        horizon = self._store.horizon
        if inode is not None and not file.is_stale_copy(log, horizon, self._lock.read_note()):
            self._lock.write_note(file.replaced_note(log, horizon, inode))

    def _handle_error(self, error: apsw.Error) -> str:
        """Return the message for a failed batch. A fatal error also stops all use of the file."""
        system_errno = self._connection.system_errno if self._connection is not None else 0
        if file.is_disk_full(error, system_errno):
            reason = f"the disk of the decision log {self.path} is full: make space"
            if not self.full:
                self.full = reason
                message = "{path}: its disk is full: make space"
                emit(logger, logging.WARNING, "full", message, path=str(self.path))
            self._next_probe_at = time.monotonic() + DISK_FULL_PROBE_INTERVAL
            return reason
        if not file.is_fatal(error, system_errno):
            return f"the decision log {self.path} did not answer: {error}"
        reason = (
            f"the decision log {self.path} had an error of its disk, or is damaged ({error}): "
            "restart this process, which checks the file; if it is damaged, restore a backup: "
            "`syncpoint log restore FILE --force`"
        )
        self._disable(reason)
        _broken_files[self.path] = reason
        return reason

    def _disable(self, reason: str) -> None:
        message = "{path}: {reason}"
        emit(logger, logging.ERROR, "log-broken", message, path=str(self.path), reason=reason)
        self.fatal_reason = reason
        self._frames = 0
        if self._connection is not None:
            file.close_without_checkpoint(self._connection)
        self._connection = self._store = None

    def _checkpoint(self) -> None:
        """Copy the write-ahead log into the main file, as far as active readers allow."""
        if self._connection is None or self._lock is None:
            return
        self._checkpoint_at = self._frames + CHECKPOINT_FRAMES
        try:
            self._lock.acquire(LOCK_TIMEOUT_SECONDS)
            try:
                total, copied = self._connection.wal_checkpoint("main")
            finally:
                self._lock.release()
        except Exception as error:
            reason = self._handle_error(error) if isinstance(error, apsw.Error) else str(error)
            message = "{path}: no checkpoint: {reason}"
            emit(
                logger,
                logging.WARNING,
                "no-checkpoint",
                message,
                path=str(self.path),
                reason=reason,
            )
            return  # the next checkpoint catches up
        self._frames = 0
        if total == copied:
            self._checkpoint_at = CHECKPOINT_FRAMES

    def _close(self) -> None:
        connection = self._connection
        lock = self._lock
        self._connection = self._store = self._lock = None
        if connection is not None and lock is not None:
            try:
                lock.acquire(LOCK_TIMEOUT_SECONDS)  # the last connection makes a checkpoint
                connection.close(True)
            except LogUnavailable, apsw.Error:
                file.close_without_checkpoint(connection)
        if lock is not None:
            lock.close()

    def suspend(self) -> None:
        """Wait for the current batch and close the file, before a fork.

        SQLite tracks its locks in process memory. A child that inherited that state would assume
        that it holds its parent's locks, and could lose writes. No SQLite connection may be open
        during a fork, even if the child opens its own log.
        """
        self._in_use.acquire()
        if self._connection is not None:
            file.close_without_checkpoint(self._connection)
            self._connection = self._store = None
            self._suspended = True

    def resume(self) -> None:
        """Resume in the parent after a fork. The next batch reopens the file."""
        self._in_use.release()

    def abandon(self) -> None:
        """Disable the writer in a forked child, which must not keep the parent's lock alive."""
        self.forked = True
        if self._lock is not None:
            self._lock.close()


class Observer:
    """A connection that reads in the calling thread, without the file lock or the writer's queue.

    A fork closes it.
    """

    def __init__(self, path: Path, log: LogId) -> None:
        self._path = path
        with self._access():
            self.connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READWRITE)
            _observers.add(self.connection)
            self._store = SQLiteStore(self.connection, log)

    @contextlib.contextmanager
    def _access(self) -> Iterator[None]:
        try:
            with _registry_lock:
                yield
        except apsw.Error as error:
            raise LogUnavailable(
                f"the decision log {self._path} did not answer: {error}"
            ) from error

    def read[Result](self, operation: Callable[[SQLiteStore], Result]) -> Result:
        """Run an operation in a read transaction."""
        with self._access(), self.connection:
            self._store.begin()
            result = operation(self._store)
        return result  # noqa: RET504 - for mypy, the connection may suppress an exception

    def pin(self) -> None:
        """Begin a read transaction that lasts until the connection is closed."""
        with self._access():
            self.connection.execute("BEGIN")
            self._store.begin()

    def version(self) -> int:
        """Return a number that changes when any other connection commits a change."""
        with self._access():
            return int(self.connection.pragma("data_version"))

    def close(self) -> None:
        """Close the connection."""
        with _registry_lock:
            file.close_without_checkpoint(self.connection)


_registry_lock = CooperativeLock()
_observers: WeakSet[apsw.Connection] = WeakSet()
_writers: dict[Path, SQLiteWriter] = {}
_running: set[SQLiteWriter] = set()
_broken_files: dict[Path, str] = {}


def _stop_all() -> None:
    """Stop all writer threads at exit, since they cannot finish cleanly during finalization."""
    for writer in list(_running):
        writer.stop()


def _before_fork() -> None:
    _registry_lock.acquire()  # its holders never wait for a writer, so this cannot deadlock
    for writer in _running:
        writer.suspend()
    for connection in _observers:
        file.close_without_checkpoint(connection)


def _after_fork_in_parent() -> None:
    for writer in _running:
        writer.resume()
    _registry_lock.release()


def _after_fork_in_child() -> None:
    for writer in _running:
        writer.abandon()
    _running.clear()
    _writers.clear()
    _registry_lock.release()


atexit.register(_stop_all)
register_at_fork(
    before=_before_fork,
    after_in_parent=_after_fork_in_parent,
    after_in_child=_after_fork_in_child,
)
