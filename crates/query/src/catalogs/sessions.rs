//! Views of the sessions of all nodes and of their locks.
//!
//! Invariant: a session's client, state and statement are shown only to roles that may see its user's activity.

use super::table::{Context, Declaration, async_table, b, o, optional_node, t, time};
use crate::access::{HIDDEN_TEXT, toggle_database};
use crate::rows::number;
use atoll_model::{DROPPED_ROLE, Row, Value};
use atoll_ports::advisory::AdvisoryKey;
use atoll_ports::monitor::{LockInfo, LockTarget, SessionInfo};
use atoll_ports::waits::WaitEvent;
use atoll_sql::syntax::may_contain_password;
use futures::FutureExt as _;
use std::collections::HashMap;

const ACTIVITY: &str = "datid:oid datname:name pid:int4 leader_pid:int4 usesysid:oid usename:name \
    application_name:text client_addr:inet client_hostname:text client_port:int4 backend_start:timestamptz \
    xact_start:timestamptz query_start:timestamptz state_change:timestamptz wait_event_type:text wait_event:text \
    state:text backend_xid:int8 backend_xmin:int8 query_id:int8 query:text backend_type:text";

/// The indexes of `wait_event_type` and `wait_event`, which need the wait-for graph.
const WAIT_COLUMNS: [usize; 2] = [14, 15];

const LOCKS: &str = "locktype:text database:oid relation:oid page:int4 tuple:int2 virtualxid:text transactionid:xid \
    classid:oid objid:oid objsubid:int2 virtualtransaction:text pid:int4 mode:text granted:bool fastpath:bool \
    waitstart:timestamptz";

const SSL: &str = "pid:int4 ssl:bool version:text cipher:text bits:int4 client_dn:text client_serial:numeric \
    issuer_dn:text";

const SESSIONS: &str = "node:int8 pid:int4 user_name:text database:text application:text client:text state:text \
    state_change:timestamptz transaction_id:int8 transaction_start:timestamptz blocked_by:int4[] query:text \
    wait_event:text wait_sites:text[] wait_start:timestamptz wait_table:text";

/// Returns the views in `pg_catalog`.
pub(super) fn tables() -> Vec<Declaration> {
    vec![
        async_table("pg_stat_activity", ACTIVITY, |cx| {
            let needs_blockers = WAIT_COLUMNS.iter().any(|column| cx.read.contains(column));
            rows(cx, needs_blockers, |cx, session| vec![activity_row(cx, session)]).boxed()
        }),
        async_table("pg_locks", LOCKS, |cx| {
            rows(cx, true, |_, session| session.locks.iter().map(|lock| lock_row(session, *lock)).collect()).boxed()
        }),
    ]
}

/// Returns the views in the schema `atoll`.
pub(super) fn atoll_views() -> Vec<Declaration> {
    vec![async_table("sessions", SESSIONS, |cx| rows(cx, true, |cx, session| vec![session_row(cx, session)]).boxed())]
}

/// Returns `pg_stat_ssl`. As in PostgreSQL, it has the sessions for which `pg_stat_activity` shows a client.
pub(super) fn ssl() -> Declaration {
    async_table("pg_stat_ssl", SSL, |cx| ssl_rows(cx).boxed())
}

async fn ssl_rows(cx: Context<'_>) -> Vec<Row> {
    let reports = cx.cluster.monitor().session_details().await;
    let certificates = cx.cluster.monitor().certificates().await;
    let mut rows: Vec<Row> = vec![];
    for (node, sessions) in &reports {
        let certificates = certificates.get(node).and_then(|report| report.as_ref().ok());
        for session in sessions.iter().flatten().filter(|session| cx.session.sees_activity_of(&session.user)) {
            let Some(client) = &session.client else { continue };
            let mut row = vec![Value::Int4(session.process_id), b(client.tls.is_some())];
            if let Some(tls) = &client.tls {
                row.extend([t(&tls.version), t(&tls.cipher), Value::Int4(tls.bits)]);
                if let Some(own) = certificates.and_then(|all| all.get(&session.process_id)) {
                    row.extend([t(&own.shown_subject), t(&own.serial), t(&own.shown_issuer)]);
                }
            }
            rows.push(row);
        }
    }
    let width = SSL.split_whitespace().count();
    rows.iter_mut().for_each(|row| row.resize(width, Value::Null));
    rows
}

async fn rows(cx: Context<'_>, needs_blockers: bool, rows_of: fn(&Context<'_>, &SessionInfo) -> Vec<Row>) -> Vec<Row> {
    if cx.session.has_transaction_id() {
        // A writer may search these rows for its ID before it has asked for one. If this fails, so does that request.
        _ = cx.session.transaction_id().await;
    }
    let monitor = cx.cluster.monitor();
    let mut sessions = if needs_blockers { monitor.sessions_with_blockers().await } else { monitor.sessions().await };
    name_awaited_transactions(&mut sessions);
    let sessions = sessions.iter().filter(|session| cx.catalog.databases().contains_key(&session.database));
    sessions.flat_map(|session| rows_of(&cx, session)).collect()
}

/// Returns the session if the current role may see its details.
pub(super) fn details<'a>(cx: &Context<'_>, session: &'a SessionInfo) -> Option<&'a SessionInfo> {
    cx.session.sees_activity_of(&session.user).then_some(session)
}

pub(super) fn user(session: &SessionInfo) -> Option<&str> {
    (session.user != DROPPED_ROLE).then_some(session.user.as_str())
}

/// Returns a session's statement. `pg_read_all_stats` does not suffice for one that may have a password or a URL.
pub(super) fn query_text(cx: &Context<'_>, details: Option<&SessionInfo>) -> Value {
    let is_secret = |query: &str| may_contain_password(query) || query.contains("://");
    let shown = details.filter(|session| !is_secret(&session.query) || cx.session.can_monitor(&session.user));
    shown.map_or(t(HIDDEN_TEXT), |session| t(session.query.as_str()))
}

/// Returns the public ID of a session's transaction, or else its number on its node.
fn transaction_id(session: &SessionInfo) -> Option<u64> {
    match session.locks.first() {
        Some(&LockInfo { target: LockTarget::Transaction(id), is_granted: true, .. }) => Some(id),
        _ => session.transaction_id,
    }
}

/// Makes each wait for a transaction name the ID that the blocker's `backend_xid` shows.
fn name_awaited_transactions(sessions: &mut [SessionInfo]) {
    let ids: HashMap<(i32, u64), u64> = sessions
        .iter()
        .filter_map(|session| Some(((session.process_id, session.transaction_id?), transaction_id(session)?)))
        .collect();
    for session in sessions {
        for lock in session.locks.iter_mut().filter(|lock| !lock.is_granted) {
            if let LockTarget::Transaction(local) = lock.target
                && let Some(id) = session.blocked_by.iter().find_map(|blocker| ids.get(&(*blocker, local)))
            {
                lock.target = LockTarget::Transaction(*id);
            }
        }
    }
}

fn activity_row(cx: &Context<'_>, session: &SessionInfo) -> Row {
    let details = details(cx, session);
    let client = details.and_then(|session| session.client);
    let wait = details.and_then(wait_event);
    vec![
        o(session.database.0),
        t(cx.catalog.databases().name_of(session.database)),
        Value::Int4(session.process_id),
        Value::Null,
        user(session).map_or(Value::Null, |user| o(cx.role(user))),
        user(session).map_or(Value::Null, t),
        t(&session.application),
        client.map_or(Value::Null, |client| t(client.ip().to_canonical().to_string())),
        Value::Null,
        client.map_or(Value::Null, |client| Value::Int4(client.port().into())),
        Value::TimestampTz(session.started_at),
        time(session.transaction_started_at),
        time(session.query_started_at),
        Value::TimestampTz(session.state_changed_at),
        wait.map_or(Value::Null, |(kind, _)| t(kind)),
        wait.map_or(Value::Null, |(_, event)| t(event)),
        details.map_or(Value::Null, |session| t(&session.state)),
        transaction_id(session).map_or(Value::Null, number),
        Value::Null,
        Value::Null,
        query_text(cx, details),
        t(if session.process_id < 0 { "background worker" } else { "client backend" }),
    ]
}

fn session_row(cx: &Context<'_>, session: &SessionInfo) -> Row {
    let details = details(cx, session);
    let lock_wait = details.and_then(|session| session.lock_wait);
    let table = lock_wait.and_then(|wait| cx.catalog.relation_name(wait.table?));
    vec![
        optional_node(session.node),
        Value::Int4(session.process_id),
        user(session).map_or(Value::Null, t),
        t(cx.catalog.databases().name_of(session.database)),
        t(&session.application),
        details.and_then(|session| session.client).map_or(Value::Null, |client| t(client.to_string())),
        details.map_or(Value::Null, |session| t(&session.state)),
        Value::TimestampTz(session.state_changed_at),
        session.transaction_id.map_or(Value::Null, number),
        time(session.transaction_started_at),
        Value::Array(session.blocked_by.iter().copied().map(Value::Int4).collect()),
        query_text(cx, details),
        details.and_then(wait_event).map_or(Value::Null, |(_, event)| t(event)),
        details.map_or(Value::Null, |session| Value::Array(session.commit_wait_sites.iter().map(t).collect())),
        time(lock_wait.map(|wait| wait.started_at)),
        table.map_or(Value::Null, |name| t(cx.catalog.display_name(name))),
    ]
}

/// Returns the type and the name of the event for which a session waits.
fn wait_event(session: &SessionInfo) -> Option<(&'static str, &'static str)> {
    match session.awaited_lock() {
        Some(lock) => Some(("Lock", lock_type(lock.target))),
        None if session.state != SessionInfo::ACTIVE => Some(("Client", "ClientRead")),
        None if !session.commit_wait_sites.is_empty() => Some(("IPC", "CommitOutcome")),
        None => session.wait.map(WaitEvent::names),
    }
}

fn lock_type(target: LockTarget) -> &'static str {
    match target {
        LockTarget::Table(_) => "relation",
        LockTarget::Transaction(_) => "transactionid",
        LockTarget::Advisory(_) => "advisory",
    }
}

fn lock_row(session: &SessionInfo, LockInfo { target, is_exclusive, is_granted }: LockInfo) -> Row {
    let (database, relation, transaction) = match target {
        LockTarget::Table(table) => (o(session.database.0), o(table.0), Value::Null),
        LockTarget::Transaction(id) => (Value::Null, Value::Null, o(id as u32)),
        LockTarget::Advisory(_) => (o(session.database.0), Value::Null, Value::Null),
    };
    let [high, low, arguments] = match target {
        LockTarget::Advisory(key) => match toggle_database(key, session.database) {
            AdvisoryKey::One(key) => [o((key >> 32) as u32), o(key as u32), Value::Int2(1)],
            AdvisoryKey::Two(high, low) => [o(high.cast_unsigned()), o(low.cast_unsigned()), Value::Int2(2)],
        },
        _ => [Value::Null, Value::Null, Value::Null],
    };
    let mode = match (target, is_exclusive) {
        (_, true) => "ExclusiveLock",
        (LockTarget::Table(_), false) => "RowExclusiveLock",
        (_, false) => "ShareLock",
    };
    vec![
        t(lock_type(target)),
        database,
        relation,
        Value::Null,
        Value::Null,
        Value::Null,
        transaction,
        high,
        low,
        arguments,
        t(format!("{}/{}", session.process_id, session.transaction_id.unwrap_or(0))),
        Value::Int4(session.process_id),
        t(mode),
        b(is_granted),
        b(false),
        time(session.lock_wait.filter(|_| !is_granted).map(|wait| wait.started_at)),
    ]
}
