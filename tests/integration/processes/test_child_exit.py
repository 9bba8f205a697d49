"""A child of `multiprocessing` that ends without closing its coordinator delays no successor."""

from __future__ import annotations

import asyncio
import multiprocessing
import threading

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.engine import completions
from syncpoint.testing import Memory
from tests.support.waiting import PATIENCE


class Job:
    """Runs in the child, and writes the id of its transaction to a file."""

    def __init__(self, directory):
        self.log = f"sqlite:///{directory}/log.db"
        self.id_file = directory / "id"
        self.stock = Memory("stock")
        self.coordinator = Coordinator(self.log, cluster="shop", participants=[self.stock])

    def commit(self):
        with self.coordinator.blocking.transaction() as transaction:
            self.stock.blocking.put(transaction.id, 1)
        self.id_file.write_text(transaction.id)

    def end_before_flush(self):
        completions.COMPLETION_FLUSH_SECONDS = PATIENCE
        self.commit()

    def end_during_flush(self):
        log = self.coordinator._require_engine().log
        finish = log.finish
        is_flushing = threading.Event()

        async def finish_slowly(records):
            is_flushing.set()
            await asyncio.sleep(0.3)  # timing: the child must wait for a write of any duration
            await finish(records)

        log.finish = finish_slowly
        self.commit()
        assert is_flushing.wait(PATIENCE)

    def end_before_other_thread(self):
        def commit_last():
            threading.main_thread().join()
            self.commit()
            self.coordinator.blocking.close()

        threading.Thread(target=commit_last, daemon=False).start()

    def run(self, work):
        completions.CLOSE_SECONDS = PATIENCE
        self.coordinator.blocking.open()
        work(self)


@pytest.mark.parametrize(
    "work", [Job.end_before_flush, Job.end_during_flush, Job.end_before_other_thread]
)
def test_service_without_the_database_does_not_wait_for_ended_child(tmp_path, work):
    job = Job(tmp_path)
    child = multiprocessing.get_context("fork").Process(target=job.run, args=[work], daemon=True)
    child.start()
    child.join(PATIENCE)
    assert child.exitcode == 0

    successor = Coordinator(job.log, cluster="shop")
    with successor.blocking:
        wait = successor._require_engine().visibility.wait([job.id_file.read_text()], 0)
        assert successor.blocking.run(wait) == set()
