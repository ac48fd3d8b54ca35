//! The commit decisions that are not outcomes in a group's log.
//!
//! Before a cluster had commit timestamps, a default group stored decisions as rows of a table, atomically with the rows
//! of the same transactions. Recovery still reads and deletes such rows. Every group of embedded members has this table,
//! which is never created, because an embedded store needs no definition.
//!
//! The home site takes over the decisions and outcomes of a group that is dropped.
//!
//! Invariant: a decision is kept for as long as a branch may need it.
//! Test: `decision_outlives_its_coordinator_and_its_group`.

use crate::cluster::term::Term;
use crate::metadata::persist;
use crate::rows;
use atoll_model::{
    Column, ColumnId, CommitTime, Error, ErrorKind, FragmentId, ParticipantId, RelationId, RelationName, Result,
    SiteId, SqlType, Table, Timestamp, Value,
};
use atoll_ports::site::{Branch, BranchOptions, LockMode, LockWait, Replica, RowChange, Site};
use atoll_protocol::{Decision, TransactionId};
use futures::TryStreamExt as _;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

const FORMAT: u32 = 1;

/// An ID that the catalog never assigns.
const TABLE_ID: RelationId = RelationId(u32::MAX);

/// Timeout for the lock on a decision. Callers retry.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

static TABLE: LazyLock<Arc<Table>> = LazyLock::new(|| {
    let columns = [("coordinator", SqlType::Int8), ("sequence", SqlType::Int8), ("body", SqlType::Bytea)];
    let column =
        |((name, ty), id): ((&str, SqlType), u16)| Column { not_null: true, ..Column::new(ColumnId(id), name, ty) };
    let columns = columns.into_iter().zip(1..).map(column).collect();
    let table = Table::new(TABLE_ID, RelationName::public("commit decisions"), columns);
    Arc::new(Table { key: [1, 2].map(ColumnId).into(), primary_key: Some("commit_decisions_pkey".to_owned()), ..table })
});

/// The final result of looking up a decision.
pub(crate) enum Lookup {
    Committed(Decision),
    /// The group's log has the outcome, which the group itself deletes.
    CommittedAt(CommitTime),
    Aborted,
    /// The group was dropped while it was unavailable. Only an operator can resolve the transaction.
    Lost,
}

impl Lookup {
    pub(crate) fn commit_time(&self) -> Option<CommitTime> {
        match self {
            Lookup::Committed(decision) => decision.timestamp.map(commit_time),
            Lookup::CommittedAt(at) => Some(*at),
            Lookup::Aborted | Lookup::Lost => None,
        }
    }
}

/// Returns the commit timestamp for the service value in a decision. No snapshot can tell its counter from a higher one.
pub(crate) fn commit_time(value: Timestamp) -> CommitTime {
    CommitTime::at(value.0).next()
}

/// Looks up a decision of a dropped group at the home site. Returns `None` if the group exists.
pub(crate) async fn find_preserved(
    term: &Term,
    home: &dyn Site,
    group: ParticipantId,
    id: TransactionId,
) -> Result<Option<Lookup>> {
    term.links().wait_until_caught_up().await?;
    let home = home.begin(BranchOptions::default()).await?;
    if persist::catalog(&*home)?.is_none_or(|catalog| catalog.sites().is_group(SiteId(group.0))) {
        return Ok(None);
    }
    let is_lost = persist::read::<bool>(&*home, "loss record", &loss_key(group), FORMAT)?.is_some();
    let copy = persist::read::<Decision>(&*home, "decision", &persist::decision_key(&id), FORMAT)?;
    Ok(Some(copy.map_or(if is_lost { Lookup::Lost } else { Lookup::Aborted }, Lookup::Committed)))
}

/// Records at the home site that a dropped group's decisions are lost.
pub(crate) fn record_loss(home: &dyn Branch, group: ParticipantId) -> Result<()> {
    persist::write(home, &loss_key(group), FORMAT, &true)
}

fn loss_key(group: ParticipantId) -> Vec<u8> {
    format!("lost_decisions/{group}").into_bytes()
}

/// Returns the replica that holds a group's decisions. Its fragment ID is above those of the catalog.
pub(crate) fn replica(group: SiteId) -> Replica {
    Replica::new(group, FragmentId((1 << 31) | group.0), TABLE.clone())
}

/// Returns the committed decisions.
pub(crate) async fn list(group: &dyn Site) -> Result<Vec<Decision>> {
    let branch = group.begin(BranchOptions { read_only: true, ..BranchOptions::default() }).await?;
    let chunks = rows::scan_columns(&*branch, &replica(group.id()), None, &[0, 1, 2])?;
    collect(chunks).await
}

/// Decodes a scan of the table.
pub(crate) async fn collect(mut chunks: rows::Chunks) -> Result<Vec<Decision>> {
    let mut decisions = vec![];
    while let Some(chunk) = chunks.try_next().await? {
        for row in &chunk {
            decisions.push(decode(row)?);
        }
    }
    Ok(decisions)
}

/// Deletes the decisions of transactions that have committed at all their participants.
pub(crate) async fn delete(group: &dyn Site, transactions: &[TransactionId]) -> Result<()> {
    let replica = replica(group.id());
    let branch = group.begin(BranchOptions { lock_timeout: LOCK_TIMEOUT, ..BranchOptions::default() }).await?;
    let keys: Vec<Vec<Value>> = transactions.iter().copied().map(key).collect();
    let locked = branch.lock(&replica, &keys, LockMode::Exclusive, LockWait::Wait).await?;
    let deletes = locked.into_iter().filter_map(|locked| locked.row).map(RowChange::Delete).collect();
    branch.apply(&replica, deletes).await?;
    branch.commit().await.map(drop)
}

fn key(TransactionId { coordinator, sequence, .. }: TransactionId) -> Vec<Value> {
    let coordinator = (i64::from(coordinator.node.0) << 32) | i64::from(coordinator.number);
    vec![Value::Int8(coordinator), Value::Int8(sequence.cast_signed())]
}

fn decode(row: &[Value]) -> Result<Decision> {
    match row.last() {
        Some(Value::Bytea(body)) => persist::decode("decision", FORMAT, body),
        _ => Err(Error::new(ErrorKind::DataCorrupted, "a replica group holds a damaged commit decision")),
    }
}
