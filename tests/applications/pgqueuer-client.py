"""Runs one phase of pgqueuer.sh. The arguments are the phase and the ports of three nodes."""

import asyncio
import sys
from collections import Counter
from datetime import timedelta

import asyncpg  # type: ignore[import-untyped]
from pgqueuer import Job, Queries, QueueManager, RetryRequested

SINGLE_JOBS = 1000
QUEUED_JOBS = 3000
ENQUEUE_BATCH = 20
# These jobs are enqueued one after another, while the workers wait for a notification.
LATE_JOBS = 20
ALL_JOBS = QUEUED_JOBS + LATE_JOBS
# So long that a worker neither polls nor takes over another's job.
NEVER = timedelta(hours=1)


def payload(number: int) -> bytes:
    return str(number).encode()


async def enqueue(nodes: list[Queries]) -> None:
    for n in range(SINGLE_JOBS):
        await nodes[n % len(nodes)].enqueue("record", payload(n), priority=n % 5, dedupe_key=f"job{n}")
    assert await nodes[1].enqueue("record", payload(0), dedupe_key="job0", on_conflict="skip") == [None]
    for first in range(SINGLE_JOBS, QUEUED_JOBS, ENQUEUE_BATCH):
        payloads: list[bytes | None] = [payload(n) for n in range(first, first + ENQUEUE_BATCH)]
        ids = await nodes[1].enqueue(["record"] * ENQUEUE_BATCH, payloads, [0] * ENQUEUE_BATCH)
        assert len(set(ids)) == ENQUEUE_BATCH


async def work(nodes: list[Queries]) -> None:
    done: asyncio.Queue[int] = asyncio.Queue()

    async def record(job: Job) -> None:
        number = int(job.payload or b"")
        if number % 100 == 1 and job.attempts == 0:
            raise RetryRequested(reason="the first attempt fails")
        done.put_nowait(number)

    producer = await connect(sys.argv[-1])
    workers = [QueueManager(node) for node in nodes]
    async with asyncio.TaskGroup() as tasks:
        for worker in workers:
            worker.entrypoint("record")(record)
            tasks.create_task(worker.run(dequeue_timeout=NEVER, heartbeat_timeout=NEVER))
        assert sorted([await done.get() for _ in range(QUEUED_JOBS)]) == list(range(QUEUED_JOBS))
        for n in range(QUEUED_JOBS, ALL_JOBS):
            await producer.enqueue("record", payload(n))
            assert await done.get() == n
        for worker in workers:
            worker.shutdown.set()
    assert done.empty()


async def report(nodes: list[Queries]) -> None:
    """Runs the queries of the dashboard."""
    for node in nodes:
        counts: Counter[str] = Counter()
        for statistics in await node.log_statistics(limit=None):
            counts[statistics.status] += statistics.count
        attempts = ALL_JOBS + len(range(1, ALL_JOBS, 100))
        assert counts == {"queued": attempts, "picked": attempts, "successful": ALL_JOBS}, counts
        [durations] = await node.job_duration_percentiles(NEVER)
        assert durations.completed == ALL_JOBS, durations
        assert await node.queue_size() == []


async def connect(port: str) -> Queries:
    return Queries.from_asyncpg_connection(await asyncpg.connect(port=int(port)))


async def main() -> None:
    phases = {"enqueue": enqueue, "work": work, "report": report}
    await phases[sys.argv[1]]([await connect(port) for port in sys.argv[2:]])


asyncio.run(main())
