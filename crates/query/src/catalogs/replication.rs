//! The views that show the replication slots and the senders of all nodes.
//!
//! Invariant: a sender's client and progress are shown only to roles that may see its user's activity.

use super::table::{Context, Declaration, RowGenerator, b, o, t, time};
use atoll_model::{Error, Result, Row, Value};
use atoll_ports::monitor::SessionInfo;
use atoll_ports::replication::SenderState;
use atoll_ports::slots::{Lsn, SlotInfo};
use atoll_sql::types::Datum;
use futures::FutureExt as _;

const SLOTS: &str = "slot_name:name plugin:name slot_type:text datoid:oid database:name temporary:bool active:bool \
    active_pid:int4 xmin:xid catalog_xmin:xid restart_lsn:pg_lsn confirmed_flush_lsn:pg_lsn wal_status:text \
    safe_wal_size:int8 two_phase:bool";

const SENDERS: &str = "pid:int4 usesysid:oid usename:name application_name:text client_addr:inet client_hostname:text \
    client_port:int4 backend_start:timestamptz backend_xmin:xid state:text sent_lsn:pg_lsn write_lsn:pg_lsn \
    flush_lsn:pg_lsn replay_lsn:pg_lsn write_lag:interval flush_lag:interval replay_lag:interval sync_priority:int4 \
    sync_state:text reply_time:timestamptz";

const STATISTICS: &str = "slot_name:text spill_txns:int8 spill_count:int8 spill_bytes:int8 stream_txns:int8 \
    stream_count:int8 stream_bytes:int8 total_txns:int8 total_bytes:int8 stats_reset:timestamptz";

pub(super) fn tables() -> Vec<Declaration> {
    vec![
        Declaration {
            name: "pg_replication_slots",
            columns: SLOTS,
            rows: RowGenerator::Fallible(|cx| slots(cx).boxed()),
        },
        Declaration {
            name: "pg_stat_replication",
            columns: SENDERS,
            rows: RowGenerator::Fallible(|cx| senders(cx).boxed()),
        },
    ]
}

pub(super) fn slot_statistics() -> Declaration {
    Declaration {
        name: "pg_stat_replication_slots",
        columns: STATISTICS,
        rows: RowGenerator::Fallible(|cx| statistics(cx).boxed()),
    }
}

fn convert(cx: &Context<'_>, rows: Vec<Row>) -> Result<Vec<Vec<Datum>>> {
    let view = cx.system_tables.get(&cx.oid).ok_or_else(|| Error::internal("a view of replication is not declared"))?;
    rows.into_iter().map(|row| view.convert_row(row)).collect()
}

fn position(lsn: Option<Lsn>) -> Value {
    lsn.map_or(Value::Null, |lsn| t(lsn.to_string()))
}

async fn statistics(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let mut slots = cx.cluster.slots().list().await?;
    slots.retain(|slot| cx.catalog.databases().contains_key(&slot.definition.database));
    convert(&cx, slots.iter().map(statistics_row).collect())
}

fn statistics_row(slot: &SlotInfo) -> Row {
    let count = |number: u64| Value::Int8(number.cast_signed());
    let mut row = vec![t(&slot.definition.name)];
    // A transaction is decoded after its commit, so none is spilled or streamed.
    row.extend([0; 6].map(count));
    row.extend([count(slot.totals.transactions), count(slot.totals.bytes), Value::Null]);
    row
}

async fn slots(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let service = cx.cluster.slots();
    let mut slots = service.list().await?;
    slots.retain(|slot| cx.catalog.databases().contains_key(&slot.definition.database));
    if slots.is_empty() {
        return Ok(Vec::new());
    }
    let end = service.last_lsn().await?;
    let limit = service.max_lag_bytes();
    convert(&cx, slots.iter().map(|slot| slot_row(&cx, slot, end, limit)).collect())
}

fn slot_row(cx: &Context<'_>, slot: &SlotInfo, end: Lsn, limit: u64) -> Row {
    let definition = &slot.definition;
    let retained = slot.confirmed.filter(|_| slot.invalidation.is_none());
    let room = retained.map(|start| limit.saturating_sub(end.0.saturating_sub(start.0)));
    // Debezium 2.6 to 3.1 takes a new snapshot unless this is strictly below the position that it has confirmed.
    let restart = retained.map(|start| Lsn(start.0.saturating_sub(1)));
    vec![
        t(&definition.name),
        t(&definition.plugin),
        t("logical"),
        o(definition.database.0),
        t(cx.catalog.databases().name_of(definition.database)),
        b(definition.is_temporary),
        b(slot.active_pid.is_some()),
        slot.active_pid.map_or(Value::Null, Value::Int4),
        Value::Null,
        Value::Null,
        position(restart),
        position(slot.confirmed),
        t(if slot.invalidation.is_some() { "lost" } else { "reserved" }),
        room.and_then(|bytes| i64::try_from(bytes).ok()).map_or(Value::Null, Value::Int8),
        b(false),
    ]
}

async fn senders(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let monitor = cx.cluster.monitor();
    let reports = monitor.senders().await;
    if reports.values().flatten().all(|senders| senders.is_empty()) {
        return Ok(Vec::new());
    }
    let mut rows = Vec::new();
    for session in monitor.sessions().await {
        let senders = reports.get(&session.node).and_then(|report| report.as_ref().ok());
        let state = senders.and_then(|senders| senders.get(&session.process_id));
        if let Some(state) = state.filter(|_| cx.catalog.databases().contains_key(&session.database)) {
            rows.push(sender_row(&cx, &session, state));
        }
    }
    convert(&cx, rows)
}

fn sender_row(cx: &Context<'_>, session: &SessionInfo, state: &SenderState) -> Row {
    let mut row =
        vec![Value::Int4(session.process_id), o(cx.role(&session.user)), t(&session.user), t(&session.application)];
    if cx.session.sees_activity_of(&session.user) {
        let reported = state.feedback.map(|feedback| [feedback.written, feedback.flushed, feedback.applied]);
        row.extend([
            session.client.map_or(Value::Null, |client| t(client.ip().to_canonical().to_string())),
            Value::Null,
            session.client.map_or(Value::Null, |client| Value::Int4(client.port().into())),
            Value::TimestampTz(session.started_at),
            Value::Null,
            t(if state.has_caught_up { "streaming" } else { "catchup" }),
            position(Some(state.sent)),
        ]);
        row.extend(reported.unwrap_or([Lsn(0); 3]).map(|lsn| position(Some(lsn).filter(|lsn| lsn.0 != 0))));
        row.extend(state.lags.map(|lag| lag.map_or(Value::Null, Value::Int8)));
        row.extend([Value::Int4(0), t("async"), time(state.feedback.map(|feedback| feedback.sent_at))]);
    }
    row.resize(SENDERS.split_whitespace().count(), Value::Null);
    row
}
