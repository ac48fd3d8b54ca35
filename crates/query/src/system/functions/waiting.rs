//! The functions that may wait for a lock, a timer or another node.
//!
//! Invariant: they wait asynchronously, so cancel requests and timeouts can interrupt them.

use super::context::{Call, CallContext};
use super::slots::SlotFunction;
use super::{backends, objects, sizes, statistics};
use crate::access::AdvisoryCall;
use atoll_model::{Error, ErrorKind, Result, clock};
use atoll_ports::advisory::AdvisoryKey;
use atoll_ports::monitor::Signal;
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Datum, Settings, Snapshot, TimestampTz};
use std::time::Duration;

/// PostgreSQL reserves the lower transaction IDs.
const FIRST_NORMAL_TRANSACTION: u32 = 3;
/// A cluster that takes over another's data adds a multiple of this to its transaction IDs, which is no wraparound.
const TRANSACTION_RANGE_SIZE: u64 = 1 << 34;

/// A function that may wait.
#[derive(Clone, Copy)]
pub(super) enum Operation {
    NextValue,
    SetValue,
    LastAllocated,
    Sleep,
    Advisory,
    Signal(Signal),
    BlockingPids,
    GetCounter(statistics::Getter),
    HaveStats,
    ResetCounters,
    RelationSize,
    DatabaseSize,
    SiteSize,
    Locate,
    ExportSnapshot,
    TransactionId,
    AssignedTransactionId,
    TransactionStatus,
    TransactionAge,
    CurrentSnapshot,
    ResolveTransaction,
    Promote,
    LastReplayedCommit,
    CancelBackupJob,
    CancelRebuild,
    ResumeRebuild,
    Slot(SlotFunction),
}

impl Operation {
    pub(super) fn named(name: &str) -> Option<Operation> {
        Some(match name {
            "nextval" => Operation::NextValue,
            "setval" => Operation::SetValue,
            "pg_sequence_last_value" => Operation::LastAllocated,
            "pg_sleep" | "pg_sleep_for" | "pg_sleep_until" => Operation::Sleep,
            "pg_cancel_backend" => Operation::Signal(Signal::Cancel),
            "pg_terminate_backend" => Operation::Signal(Signal::Terminate),
            "pg_blocking_pids" => Operation::BlockingPids,
            "pg_export_snapshot" => Operation::ExportSnapshot,
            "txid_current" | "pg_current_xact_id" => Operation::TransactionId,
            "txid_current_if_assigned" | "pg_current_xact_id_if_assigned" => Operation::AssignedTransactionId,
            "pg_xact_status" | "txid_status" => Operation::TransactionStatus,
            "age" => Operation::TransactionAge,
            "pg_current_snapshot" | "txid_current_snapshot" => Operation::CurrentSnapshot,
            "pg_stat_have_stats" => Operation::HaveStats,
            "pg_stat_reset"
            | "pg_stat_reset_single_table_counters"
            | "pg_stat_reset_single_function_counters"
            | "pg_stat_reset_subscription_stats" => Operation::ResetCounters,
            "pg_indexes_size" | "pg_relation_size" | "pg_table_size" | "pg_total_relation_size" => {
                Operation::RelationSize
            }
            "pg_database_size" => Operation::DatabaseSize,
            "pg_tablespace_size" => Operation::SiteSize,
            "locate" => Operation::Locate,
            "pg_promote" => Operation::Promote,
            "pg_last_xact_replay_timestamp" => Operation::LastReplayedCommit,
            "cancel_backup_job" => Operation::CancelBackupJob,
            "cancel_rebuild" => Operation::CancelRebuild,
            "resume_rebuild" => Operation::ResumeRebuild,
            "resolve_transaction" => Operation::ResolveTransaction,
            _ if name.starts_with("pg_advisory_") || name.starts_with("pg_try_advisory_") => Operation::Advisory,
            _ if let Some(function) = SlotFunction::named(name) => Operation::Slot(function),
            _ => Operation::GetCounter(statistics::Getter::named(name)?),
        })
    }

    pub(super) async fn run(self, cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
        match self {
            Operation::NextValue => {
                let sequence = objects::sequence(cx, call.argument(0)?)?;
                cx.session.advance_sequence(sequence).await.map(Datum::Int8)
            }
            Operation::SetValue => set_value(cx, call).await,
            Operation::LastAllocated => {
                let sequence = objects::sequence(cx, call.argument(0)?)?;
                cx.session.last_allocated(sequence).await.map(Datum::from)
            }
            Operation::Sleep => sleep(call).await,
            Operation::Advisory => advisory(cx, call).await,
            Operation::Signal(signal) => Box::pin(backends::signal(cx, call, signal)).await,
            Operation::BlockingPids => Box::pin(backends::blocking_pids(cx, call)).await,
            Operation::ExportSnapshot => cx.session.export_snapshot().await.map(Datum::from),
            Operation::AssignedTransactionId if !cx.session.has_transaction_id() => Ok(Datum::Null),
            Operation::TransactionId | Operation::AssignedTransactionId => {
                cx.session.transaction_id().await.map(|id| Datum::Int8(id.cast_signed()))
            }
            Operation::TransactionStatus => {
                let id: i64 = call.argument(0)?;
                cx.session.transaction_status(id.cast_unsigned()).await.map(Datum::from)
            }
            Operation::TransactionAge => transaction_age(cx, call.argument(0)?).await.map(Datum::Int4),
            Operation::CurrentSnapshot => {
                let ids = cx.session.snapshot_ids().await?;
                Ok(Snapshot::new(call.function.result, ids.end, ids.hidden.clone()).into())
            }
            Operation::GetCounter(getter) => Box::pin(getter.run(cx, call)).await,
            Operation::HaveStats => Box::pin(statistics::have_stats(cx, call)).await,
            Operation::ResetCounters => Box::pin(statistics::reset(cx, call)).await,
            Operation::RelationSize => Box::pin(sizes::relation_size(cx, call)).await,
            Operation::DatabaseSize => Box::pin(sizes::database_size(cx, call)).await,
            Operation::SiteSize => Box::pin(sizes::site_size(cx, call)).await,
            Operation::Locate => locate(cx, call).await,
            Operation::Promote => promote(cx, call).await,
            Operation::LastReplayedCommit => {
                Ok(cx.session.last_replayed_commit().await?.map(TimestampTz::from_unix_micros).into())
            }
            Operation::CancelBackupJob => {
                let id: &str = call.argument(0)?;
                cx.session.cancel_backup_job(id).await.map(Datum::from)
            }
            Operation::CancelRebuild => cancel_rebuild(cx, call, true).await,
            Operation::ResumeRebuild => cancel_rebuild(cx, call, false).await,
            Operation::ResolveTransaction => resolve_transaction(cx, call).await,
            Operation::Slot(function) => Box::pin(function.run(cx, call)).await,
        }
    }
}

async fn promote(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let waits: bool = call.argument(0)?;
    let seconds: i32 = call.argument(1)?;
    if seconds <= 0 {
        return Err(Error::with_sqlstate("22003", "\"wait_seconds\" must not be negative or zero"));
    }
    let wait = waits.then(|| Duration::from_secs(seconds.unsigned_abs().into()));
    cx.session.promote(wait).await.map(Datum::from)
}

/// Implements `age(xid)`. Monitoring tools watch that of `relfrozenxid`, which is 0 because nothing needs freezing.
async fn transaction_age(cx: &CallContext<'_>, id: u32) -> Result<i32> {
    if id < FIRST_NORMAL_TRANSACTION {
        return Ok(0);
    }
    let current = cx.session.transaction_id().await? % TRANSACTION_RANGE_SIZE;
    Ok(match u32::try_from(current) {
        // Until the IDs wrap around, a distance of more than 31 bits cannot mean a later transaction.
        Ok(current) if id <= current => i32::try_from(current - id).unwrap_or(i32::MAX),
        _ => (current as u32).wrapping_sub(id).cast_signed(),
    })
}

async fn set_value(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let sequence = objects::sequence(cx, call.argument(0)?)?;
    let value = call.argument(1)?;
    let called = call.argument::<Option<bool>>(2)?.unwrap_or(true);
    cx.session.position_sequence(sequence, value, called).await?;
    Ok(Datum::Int8(value))
}

async fn sleep(call: &Call<'_>) -> Result<Datum> {
    let seconds: f64 = match call.argument::<&Datum>(0)? {
        Datum::Interval(interval) => interval.length() as f64 / 1e6,
        Datum::TimestampTz(end) => {
            end.micros().saturating_sub(TimestampTz::from_unix_micros(clock::now()).micros()) as f64 / 1e6
        }
        seconds => seconds.get()?,
    };
    if seconds > 0.0 {
        tokio::time::sleep(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)).await;
    }
    Ok(Datum::Void)
}

async fn advisory(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let name = call.function.name;
    let operation = match call.arguments {
        [key] => AdvisoryCall::of_function(name, AdvisoryKey::One(key.get()?)),
        [first, second] => AdvisoryCall::of_function(name, AdvisoryKey::Two(first.get()?, second.get()?)),
        _ => AdvisoryCall::UnlockAll,
    };
    let succeeded = cx.session.advisory(operation).await?;
    Ok(if call.function.result == TypeId::VOID { Datum::Void } else { succeeded.into() })
}

async fn locate(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let table: &str = call.argument(0)?;
    let values = match call.arguments {
        // This overload gives untyped parameters a type.
        [_, Datum::Array(texts)] if call.function.variadic == Some(TypeId::TEXT) => texts.elements(),
        arguments => &arguments[1..],
    };
    if values.iter().any(Datum::is_null) {
        return Ok(Datum::Null);
    }
    // The default settings print dates and floats without ambiguity or loss.
    let texts = values.iter().map(|value| value.try_to_text(&Settings::default())).collect::<Result<Vec<_>>>()?;
    let key: Vec<&str> = texts.iter().map(String::as_str).collect();
    cx.session.locate(table, &key).await.map(Datum::from)
}

async fn cancel_rebuild(cx: &CallContext<'_>, call: &Call<'_>, is_cancelled: bool) -> Result<Datum> {
    let group: &str = call.argument(0)?;
    let member: &str = call.argument(1)?;
    cx.session.cancel_rebuild(group, member, is_cancelled).await.map(Datum::from)
}

async fn resolve_transaction(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let name: &str = call.argument(0)?;
    let commit = match call.argument::<&str>(1)? {
        "commit" => true,
        "rollback" => false,
        other => {
            let message = format!("transaction outcome must be 'commit' or 'rollback', not '{other}'");
            return Err(Error::new(ErrorKind::InvalidParameterValue, message));
        }
    };
    let count = cx.session.resolve_transaction(name, commit).await?;
    Ok(Datum::Int8(i64::try_from(count).unwrap_or(i64::MAX)))
}
