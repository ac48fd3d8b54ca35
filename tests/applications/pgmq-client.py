"""Runs one phase of pgmq.sh. The arguments are the phase and the ports of three nodes."""

import os
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
from pgmq import PGMQueue
from pgmq.install import install_pgmq_from_sql

SINGLE_MESSAGES = 1000
ALL_MESSAGES = 11_000
SEND_BATCH = 100
READ_BATCH = 20
ROUTED_MESSAGES = 200
GROUPS = 10
# The visibility timeout in seconds. It is so long that no message is delivered twice.
HIDDEN = 3600


def install(nodes: list[PGMQueue]) -> None:
    install_pgmq_from_sql(dsn=nodes[0].config.dsn)
    for node, queue in zip(nodes, ["orders", "audit", "alerts"]):
        node.create_queue(queue)
    for number in range(10):
        nodes[0].create_queue(f"temporary{number}")
        assert nodes[1].send(f"temporary{number}", {}) == 1
        assert nodes[2].drop_queue(f"temporary{number}")


def send(nodes: list[PGMQueue]) -> None:
    ids = {nodes[n % len(nodes)].send("orders", {"n": n}) for n in range(SINGLE_MESSAGES)}
    assert len(ids) == SINGLE_MESSAGES


def send_batch(nodes: list[PGMQueue]) -> None:
    """Sends to a queue whose trigger notifies a listener on another node."""
    nodes[0].enable_notify("orders")
    with psycopg.connect(nodes[2].config.dsn, autocommit=True) as listener:
        listener.execute('LISTEN "pgmq.q_orders.INSERT"')
        for first in range(SINGLE_MESSAGES, ALL_MESSAGES, SEND_BATCH):
            ids = nodes[1].send_batch("orders", [{"n": n} for n in range(first, first + SEND_BATCH)])
            assert len(set(ids)) == SEND_BATCH
        assert list(listener.notifies(timeout=60, stop_after=1))


def drain(node: PGMQueue) -> list[int]:
    """Archives the messages with even numbers, deletes the others, and returns all numbers."""
    numbers = []
    while messages := node.read_batch("orders", vt=HIDDEN, batch_size=READ_BATCH):
        numbers += [message.message["n"] for message in messages]
        for parity, remove in enumerate([node.archive_batch, node.delete_batch]):
            ids = [message.msg_id for message in messages if message.message["n"] % 2 == parity]
            assert sorted(remove("orders", ids)) == sorted(ids)
    return numbers


def consume(nodes: list[PGMQueue]) -> None:
    with ThreadPoolExecutor(len(nodes)) as threads:
        numbers = [n for drained in threads.map(drain, nodes) for n in drained]
    assert sorted(numbers) == list(range(ALL_MESSAGES))


def route(nodes: list[PGMQueue]) -> None:
    """Sends by topic, and receives each group of messages in its order."""
    sender, auditor, watcher = nodes
    sender.bind_topic("log.#", "audit")
    sender.bind_topic("log.*.error", "alerts")
    sender.create_fifo_index("audit")
    for n in range(ROUTED_MESSAGES):
        is_error = n % 4 == 0
        topic = "log.shop.error" if is_error else "log.shop.info"
        queues = sender.send_topic(topic, {"n": n}, headers={"x-pgmq-group": str(n % GROUPS)}, delay=0)
        assert queues == (2 if is_error else 1)

    audited = []
    while messages := auditor.read_grouped_rr("audit", vt=HIDDEN, qty=GROUPS):
        audited += [message.message["n"] for message in messages]
        auditor.delete_batch("audit", [message.msg_id for message in messages])
    for group in range(GROUPS):
        assert [n for n in audited if n % GROUPS == group] == list(range(group, ROUTED_MESSAGES, GROUPS))

    alerts = watcher.pop("alerts", qty=ROUTED_MESSAGES)
    assert isinstance(alerts, list)
    assert sorted(alert.message["n"] for alert in alerts) == list(range(0, ROUTED_MESSAGES, 4))


PHASES: dict[str, Callable[[list[PGMQueue]], None]] = {
    "install": install,
    "send": send,
    "send-batch": send_batch,
    "consume": consume,
    "route": route,
}


def connect(port: str) -> PGMQueue:
    server = f"host={os.environ['PGHOST']} port={port} user={os.environ['PGUSER']} dbname={os.environ['PGDATABASE']}"
    return PGMQueue(conn_string=server, init_extension=False, pool_size=1)


with ExitStack() as stack:
    PHASES[sys.argv[1]]([stack.enter_context(closing(connect(port))) for port in sys.argv[2:]])
