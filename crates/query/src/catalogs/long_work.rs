//! `atoll.progress`: the long work of all nodes, each with the command that cancels it.
//!
//! Invariants:
//! - A role sees no more than in `pg_stat_activity`, `atoll.moves`, `atoll.group_members`, `atoll.global_indexes` and
//!   `atoll.backup_jobs`.
//! - The view cancels nothing. Each command checks its own privileges, and is only shown if the role has them.

use super::moves::visible_moves;
use super::sessions::{details, query_text, user};
use super::table::{Context, Declaration, async_table, optional_float, optional_node, optional_text, t, time};
use crate::access::{LONG_STATEMENT_SECONDS, RunningBackup};
use crate::rows::number;
use atoll_model::{Catalog, NodeId, RelationId, Row, Table, Value, clock};
use atoll_ports::cluster::MoveInfo;
use atoll_ports::monitor::SessionInfo;
use atoll_ports::progress::{PhaseReport, TaskKind, TaskReport, WorkKind, WorkReport};
use atoll_sql::syntax::{build, quote_identifier};
use futures::FutureExt as _;
use std::collections::HashMap;

const COLUMNS: &str = "kind:text node:int8 pid:int4 user_name:text database:text table_name:text description:text \
    phase:text rows_done:int8 rows_total:int8 rows_per_second:float8 remaining_seconds:float8 started_at:timestamptz \
    cancel_command:text";

/// The states of moves that have ended.
const FINAL_STATES: [&str; 3] = ["done", "cancelled", "failed"];

pub(super) fn definition() -> Declaration {
    async_table("progress", COLUMNS, |cx| rows(cx).boxed())
}

/// One row. What is unknown or hidden has the default.
#[derive(Default)]
struct Work {
    kind: String,
    node: Option<NodeId>,
    process_id: Option<i32>,
    user: Option<String>,
    database: Option<String>,
    table: Option<String>,
    description: Option<Value>,
    phase: PhaseReport,
    /// The rows of earlier phases that were processed within [`PhaseReport::micros`].
    earlier_rows: u64,
    started_at: Option<i64>,
    cancel_command: Option<String>,
}

impl Work {
    fn into_row(self) -> Row {
        let PhaseReport { name, micros, rows, total_rows } = self.phase;
        let is_counted = rows > 0 || total_rows > 0;
        let rate = (is_counted && micros > 0).then(|| (self.earlier_rows + rows) as f64 * 1e6 / micros as f64);
        // Once the estimated total is reached, it says nothing about the rest.
        let remaining =
            rate.filter(|rate| *rate > 0.0 && rows < total_rows).map(|rate| (total_rows - rows) as f64 / rate);
        vec![
            t(self.kind),
            optional_node(self.node),
            self.process_id.map_or(Value::Null, Value::Int4),
            optional_text(self.user),
            optional_text(self.database),
            optional_text(self.table),
            self.description.unwrap_or(Value::Null),
            optional_text(name),
            if is_counted { number(rows) } else { Value::Null },
            if total_rows > 0 { number(total_rows.max(rows)) } else { Value::Null },
            optional_float(rate.map(f64::round)),
            optional_float(remaining.map(f64::ceil)),
            time(self.started_at),
            optional_text(self.cancel_command),
        ]
    }
}

async fn rows(cx: Context<'_>) -> Vec<Row> {
    let monitor = cx.cluster.monitor();
    let (sessions, senders, reports, moves, backups) = futures::join!(
        monitor.sessions(),
        monitor.senders(),
        monitor.work(),
        visible_moves(cx),
        cx.session.running_backups()
    );
    let catalog = cx.cluster.catalog();
    let mut all = vec![];
    for session in sessions.iter().filter(|session| cx.catalog.databases().contains_key(&session.database)) {
        let senders = senders.get(&session.node).and_then(|report| report.as_ref().ok());
        // The host of a shipped query reports it. Only the process IDs of clients are unique in a cluster.
        let mut candidates = reports.iter().filter(|(node, _)| **node == session.node || session.process_id > 0);
        let report = candidates.find_map(|(_, work)| work.as_ref().ok()?.sessions.get(&session.process_id));
        let is_long = session.state == SessionInfo::ACTIVE
            && session.query_started_at.is_some_and(|start| clock::seconds_since(start) >= LONG_STATEMENT_SECONDS);
        // The stream of a replication slot is a statement that never ends.
        let is_stream = senders.is_some_and(|senders| senders.contains_key(&session.process_id));
        if report.is_some() || (is_long && !is_stream) {
            all.push(of_session(&cx, &catalog, session, report));
        }
    }
    all.extend(of_moves(&cx, &catalog, moves));
    for (node, report) in reports {
        let tasks = report.into_iter().flat_map(|work| work.tasks);
        all.extend(tasks.filter_map(|task| of_task(&cx, &catalog, node, task)));
    }
    // Like a node that does not respond, a home site without a majority only leaves out rows.
    all.extend(backups.unwrap_or_default().into_iter().map(of_backup));
    all.into_iter().map(Work::into_row).collect()
}

fn of_session(cx: &Context<'_>, catalog: &Catalog, session: &SessionInfo, report: Option<&WorkReport>) -> Work {
    let details = details(cx, session);
    let report = report.filter(|_| details.is_some());
    let is_schema_change = report.is_some_and(|report| report.kind == WorkKind::SchemaChange);
    let table = report.and_then(|report| catalog.relation_name(RelationId(report.relation)));
    let may_cancel = session.process_id > 0 && cx.session.can_signal(&session.user);
    Work {
        kind: if is_schema_change { "schema change" } else { "statement" }.to_owned(),
        node: session.node,
        process_id: Some(session.process_id),
        user: user(session).map(str::to_owned),
        database: Some(catalog.databases().name_of(session.database).to_owned()),
        table: table.map(|name| catalog.display_name(name)),
        description: Some(query_text(cx, details)),
        phase: report.map(|report| report.phase.clone()).unwrap_or_default(),
        earlier_rows: 0,
        started_at: details.and_then(|session| session.query_started_at),
        cancel_command: may_cancel.then(|| format!("SELECT pg_catalog.pg_cancel_backend({})", session.process_id)),
    }
}

fn of_moves(cx: &Context<'_>, catalog: &Catalog, mut moves: Vec<MoveInfo>) -> Vec<Work> {
    moves.retain(|info| !FINAL_STATES.contains(&&*info.state));
    if moves.is_empty() {
        return vec![];
    }
    let tables: HashMap<String, &Table> =
        catalog.tables().values().map(|table| (catalog.display_name(&table.name), &**table)).collect();
    moves.iter().map(|info| of_move(cx, catalog, tables.get(&info.table).copied(), info)).collect()
}

fn of_move(cx: &Context<'_>, catalog: &Catalog, table: Option<&Table>, info: &MoveInfo) -> Work {
    let MoveInfo { fragment, source, target, .. } = info;
    let (kind, description) = match (&*info.state, source) {
        _ if fragment.is_empty() => ("layout change", target.clone()),
        ("splitting", _) => ("split", format!("fragment {fragment}")),
        ("merging", _) => ("merge", format!("fragments {fragment}")),
        (_, Some(source)) => ("move", format!("fragment {fragment} from {source} to {target}")),
        (_, None) => ("rebuild", format!("fragment {fragment} on {target}")),
    };
    // The second pass of a backfill counts its rows anew.
    let is_second_pass = info.state == "verifying" && info.rows < info.rows_estimated;
    let database = table.map(|table| catalog.schemas().database_of(table.name.schema()));
    Work {
        kind: kind.to_owned(),
        database: database.map(|id| catalog.databases().name_of(id).to_owned()),
        table: Some(info.table.clone()),
        description: Some(t(description)),
        phase: PhaseReport {
            name: Some(info.state.to_string()),
            micros: info.started_at.map_or(0, |start| u64::try_from(clock::now() - start).unwrap_or(0)),
            rows: info.rows,
            total_rows: info.rows_estimated,
        },
        earlier_rows: if is_second_pass { info.rows_estimated } else { 0 },
        started_at: info.started_at,
        // A replica that catches up restores the table's redundancy, which no command prevents.
        cancel_command: table.filter(|_| kind != "rebuild").and_then(|table| cancel_move(cx, catalog, table, fragment)),
        ..Work::default()
    }
}

/// Returns the command that cancels the move of these fragments, or the table's layout change if there are none.
fn cancel_move(cx: &Context<'_>, catalog: &Catalog, table: &Table, fragments: &str) -> Option<String> {
    if table.name.system_name().is_some() {
        return None;
    }
    let security = catalog.security();
    let schema = quote_identifier(catalog.schemas().name_of(table.name.schema()));
    let name = format!("{schema}.{}", quote_identifier(table.name.as_str()));
    if fragments.is_empty() {
        let is_owner = security.has_privileges_of_role(cx.user, security.owner_of(table.id));
        return is_owner.then(|| format!("CANCEL LAYOUT CHANGE OF TABLE {name}"));
    }
    // A merge lists its sources, and each of them stands for it.
    let names = || table.fragments.iter().map(|fragment| fragment.name.as_str());
    let is_first = |own: &&str| fragments.strip_prefix(*own).is_some_and(|rest| rest.starts_with(", "));
    let fragment = names().find(|own| *own == fragments).or_else(|| names().find(is_first))?;
    let command = format!("CANCEL MOVE OF FRAGMENT {} OF {name}", quote_identifier(fragment));
    security.is_administrator(cx.user).then_some(command)
}

fn of_task(cx: &Context<'_>, catalog: &Catalog, node: Option<NodeId>, task: TaskReport) -> Option<Work> {
    let work = match &task.kind {
        TaskKind::Rebuild { group, member } => of_rebuild(group, member, catalog.security().is_administrator(cx.user)),
        TaskKind::GlobalIndex(id) => of_global_index(cx, catalog, *id)?,
    };
    Some(Work { node, phase: task.phase, started_at: Some(task.started_at), ..work })
}

/// Returns `None` if the index has been dropped, or if the role may not see its table. No command cancels the build,
/// because the job starts it again for as long as the index is global.
fn of_global_index(cx: &Context<'_>, catalog: &Catalog, entry_table: RelationId) -> Option<Work> {
    let entries = catalog.global_indexes().by_id(entry_table)?;
    let table = &entries.indexed;
    if !cx.rights.roles().is_superuser(cx.user) && !cx.catalog.tables().contains_key(&table.id) {
        return None;
    }
    let database = catalog.schemas().database_of(table.name.schema());
    Some(Work {
        kind: "index build".to_owned(),
        database: Some(catalog.databases().name_of(database).to_owned()),
        table: Some(catalog.display_name(&table.name)),
        description: Some(t(format!("global index \"{}\"", entries.name()))),
        ..Work::default()
    })
}

fn of_rebuild(group: &str, member: &str, may_cancel: bool) -> Work {
    let description = format!("member \"{member}\" of group \"{group}\"");
    let command = format!("SELECT atoll.cancel_rebuild({}, {})", build::string(group), build::string(member));
    Work {
        kind: "rebuild".to_owned(),
        description: Some(t(description)),
        cancel_command: may_cancel.then_some(command),
        ..Work::default()
    }
}

fn of_backup(job: RunningBackup) -> Work {
    Work {
        kind: job.kind,
        user: job.started_by,
        description: Some(t(format!("repository {}", job.repository))),
        phase: job.phase,
        started_at: Some(job.started_at),
        cancel_command: Some(format!("SELECT atoll.cancel_backup_job({})", build::string(&job.id))),
        ..Work::default()
    }
}
