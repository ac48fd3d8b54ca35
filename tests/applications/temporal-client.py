"""Runs one phase of temporal.sh, with statements like those of Temporal's server.

The arguments are the phase and the ports of three nodes. Each node has one client, which owns one of Temporal's shards.
"""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import psycopg
from psycopg.types.json import Jsonb

WORKFLOWS = 150
EVENTS = 4
SHARDS = 3
PAGE = 10
RUNNING = 1
COMPLETED = 2
NAMESPACE = "reef"
EPOCH = datetime(2025, 1, 1, tzinfo=UTC)
WORKFLOW_KEY = "shard_id = %(shard)s AND namespace_id = %(namespace)s AND workflow_id = %(workflow)s"
CLOSE_TIME = "COALESCE(close_time, '9999-12-31 23:59:59')"

Parameters = dict[str, object]


def state(number: int, event: int) -> bytes:
    return f"workflow {number} after event {event}. ".encode() * 20


def create_execution(connection: psycopg.Connection, values: Parameters) -> None:
    current = connection.execute(
        f"""SELECT run_id FROM current_executions JOIN executions USING (shard_id, namespace_id, workflow_id, run_id)
        WHERE {WORKFLOW_KEY} FOR UPDATE""",
        values,
    )
    assert current.fetchall() == []
    connection.execute(
        """INSERT INTO current_executions
            (shard_id, namespace_id, workflow_id, run_id, create_request_id, state, status, last_write_version)
        VALUES (%(shard)s, %(namespace)s, %(workflow)s, %(run)s, %(workflow)s, 1, 1, 0)""",
        values,
    )
    connection.execute(
        """INSERT INTO executions (shard_id, namespace_id, workflow_id, run_id, next_event_id, last_write_version,
            data, data_encoding, state, state_encoding)
        VALUES (%(shard)s, %(namespace)s, %(workflow)s, %(run)s, 2, 0, %(data)s, 'Proto3', '', 'Proto3')""",
        values,
    )


def update_execution(connection: psycopg.Connection, values: Parameters) -> None:
    key = f"{WORKFLOW_KEY} AND run_id = %(run)s"
    locked = connection.execute(f"SELECT next_event_id FROM executions WHERE {key} FOR UPDATE", values)
    assert locked.fetchall() == [(values["event"],)]
    connection.execute(f"UPDATE executions SET next_event_id = %(event)s + 1, data = %(data)s WHERE {key}", values)
    connection.execute(
        """INSERT INTO activity_info_maps (shard_id, namespace_id, workflow_id, run_id, schedule_id, data)
        VALUES (%(shard)s, %(namespace)s, %(workflow)s, %(run)s, 1, %(data)s)
        ON CONFLICT (shard_id, namespace_id, workflow_id, run_id, schedule_id) DO UPDATE SET data = excluded.data""",
        values,
    )


def append_event(connection: psycopg.Connection, values: Parameters) -> None:
    """Stores an event, and then commits the workflow's new state with a task, unless the shard has another owner."""
    connection.execute(
        """INSERT INTO history_node (shard_id, tree_id, branch_id, node_id, txn_id, data, data_encoding)
        VALUES (%(shard)s, %(run)s, %(run)s, %(event)s, %(task)s, %(data)s, 'Proto3')
        ON CONFLICT (shard_id, tree_id, branch_id, node_id, txn_id) DO UPDATE SET data = excluded.data""",
        values,
    )
    with connection.transaction():
        shard = connection.execute("SELECT range_id FROM shards WHERE shard_id = %(shard)s FOR SHARE", values)
        assert shard.fetchall() == [(1,)]
        if values["event"] == 1:
            create_execution(connection, values)
        else:
            update_execution(connection, values)
        connection.execute("INSERT INTO transfer_tasks VALUES (%(shard)s, %(task)s, %(run)s, 'Proto3')", values)


def execute(connection: psycopg.Connection, shard: int) -> None:
    connection.execute("INSERT INTO shards VALUES (%s, 1, '', 'Proto3')", [shard])
    events = range(1, EVENTS + 1)
    for number in range(shard, WORKFLOWS, SHARDS):
        run = number.to_bytes(16)
        workflow = f"order-{number}"
        values: Parameters = {"shard": shard, "namespace": NAMESPACE.encode(), "workflow": workflow, "run": run}
        for event in events:
            values |= {"event": event, "task": number * EVENTS + event, "data": state(number, event)}
            append_event(connection, values)

        pending = "FROM transfer_tasks WHERE shard_id = %(shard)s AND task_id <= %(task)s"
        tasks = connection.execute(f"SELECT data {pending} ORDER BY task_id LIMIT 100", values)
        assert tasks.fetchall() == [(run,)] * EVENTS
        connection.execute(f"DELETE {pending}", values)
        history = connection.execute(
            """SELECT data FROM history_node WHERE shard_id = %(shard)s AND tree_id = %(run)s AND branch_id = %(run)s
            ORDER BY node_id, txn_id LIMIT 100""",
            values,
        )
        assert history.fetchall() == [(state(number, event),) for event in events]


def record(connection: psycopg.Connection, shard: int) -> None:
    """Records the start of each workflow, and the end of the even ones. An outdated record must change nothing."""
    upsert = """INSERT INTO executions_visibility (namespace_id, run_id, _version, start_time, execution_time,
            workflow_id, workflow_type_name, status, close_time, encoding, search_attributes)
        VALUES (%(namespace)s, %(run)s, %(version)s, %(start)s, %(start)s, %(workflow)s, 'order', %(status)s,
            %(close)s, 'Proto3', %(attributes)s)
        ON CONFLICT (namespace_id, run_id) DO UPDATE
        SET _version = excluded._version, status = excluded.status, close_time = excluded.close_time,
            search_attributes = excluded.search_attributes
        WHERE executions_visibility._version < excluded._version"""
    for number in range(shard, WORKFLOWS, SHARDS):
        start = EPOCH + timedelta(minutes=number)
        attributes = {
            "Int01": number,
            "Bool01": number % 3 == 0,
            "Datetime01": start.isoformat(),
            "Keyword01": f"customer{number % 7}",
            "KeywordList01": ["all", f"region{number % 5}"],
            "Text01": "urgent order" if number % 4 == 0 else "order",
        }
        started: Parameters = {
            "namespace": NAMESPACE,
            "run": str(number),
            "workflow": f"order-{number}",
            "version": 1,
            "start": start.replace(tzinfo=None),
            "status": RUNNING,
            "close": None,
            "attributes": Jsonb(attributes),
        }
        assert connection.execute(upsert, started).rowcount == 1
        if number % 2 == 0:
            closed = started | {"version": 2, "status": COMPLETED, "close": started["start"]}
            assert connection.execute(upsert, closed).rowcount == 1
            assert connection.execute(upsert, started).rowcount == 0


def list_workflows(connection: psycopg.Connection, condition: str) -> list[int]:
    """Returns the numbers of the matching workflows, which it reads in pages."""
    numbers: list[int] = []
    after = ""
    values: Parameters = {"namespace": NAMESPACE}
    while rows := connection.execute(
        f"""SELECT {CLOSE_TIME}, start_time, run_id FROM executions_visibility
        WHERE namespace_id = %(namespace)s AND TemporalNamespaceDivision IS NULL AND {condition} {after}
        ORDER BY {CLOSE_TIME} DESC, start_time DESC, run_id LIMIT {PAGE}""",
        values,
    ).fetchall():
        numbers += [int(run) for _, _, run in rows]
        values |= zip(["close", "start", "run"], rows[-1])
        after = f"""AND ({CLOSE_TIME} = %(close)s AND start_time = %(start)s AND run_id > %(run)s
            OR {CLOSE_TIME} = %(close)s AND start_time < %(start)s OR {CLOSE_TIME} < %(close)s)"""
    return numbers


def search(connection: psycopg.Connection, _shard: int) -> None:
    conditions: dict[str, Callable[[int], bool]] = {
        "true": lambda n: True,
        f"status = {COMPLETED}": lambda n: n % 2 == 0,
        "Int01 BETWEEN 20 AND 60 AND Bool01": lambda n: 20 <= n <= 60 and n % 3 == 0,
        "Datetime01 >= '2025-01-01 02:00'": lambda n: n >= 120,
        "Keyword01 IN ('customer1', 'customer2')": lambda n: n % 7 in (1, 2),
        "KeywordList01 @> jsonb_build_array('region3')": lambda n: n % 5 == 3,
        "Text01 @@ 'urgent | late'::tsquery": lambda n: n % 4 == 0,
    }
    # Running workflows come first.
    ordered = sorted(range(WORKFLOWS), key=lambda n: (n % 2, n), reverse=True)
    for condition, matches in conditions.items():
        assert list_workflows(connection, condition) == [n for n in ordered if matches(n)], condition
    counts = connection.execute(
        "SELECT status, count(*) FROM executions_visibility WHERE namespace_id = %s GROUP BY status", [NAMESPACE]
    )
    assert sorted(counts) == [(RUNNING, WORKFLOWS // 2), (COMPLETED, WORKFLOWS // 2)]


def run_client(shard: int, port: str) -> None:
    phases: dict[str, Callable[[psycopg.Connection, int], None]] = {
        "execute": execute,
        "record": record,
        "search": search,
    }
    # Temporal's default driver does not keep prepared statements.
    with psycopg.connect(port=port, autocommit=True, prepare_threshold=None) as connection:
        phases[sys.argv[1]](connection, shard)


with ThreadPoolExecutor(SHARDS) as threads:
    list(threads.map(run_client, range(SHARDS), sys.argv[2:]))
