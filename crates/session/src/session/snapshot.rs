//! Gives a transaction block an earlier snapshot: AS OF SYSTEM TIME and SET TRANSACTION SNAPSHOT.
//!
//! Invariant: the transaction then counts as used, so no later SET can replace it with one that has another snapshot.

use super::block::TransactionBlock;
use atoll_model::{Error, ErrorKind, Result, SqlType, Value, clock, text};
use atoll_ports::cluster::SnapshotAt;
use atoll_ports::site::Isolation;
use atoll_query::row;
use atoll_sql::syntax::tree::TransactionMode;
use atoll_sql::types::{Settings, TimestampTz};

/// Runs SET TRANSACTION SNAPSHOT.
pub(super) async fn import(block: &mut TransactionBlock, id: &str) -> Result<()> {
    block.is_open_or_warn("SET TRANSACTION");
    check_unused(block, "SNAPSHOT")?;
    if block.options().isolation == Isolation::ReadCommitted {
        let message = "a snapshot-importing transaction must have isolation level SERIALIZABLE or REPEATABLE READ";
        return Err(Error::unsupported(message));
    }
    let at = SnapshotAt::Exported(id.parse()?);
    block.transaction()?.set_snapshot(at).await
}

/// Applies the mode AS OF SYSTEM TIME, if present. The block must have the options that all modes imply.
pub(super) async fn apply_system_time(block: &mut TransactionBlock, modes: &[TransactionMode]) -> Result<()> {
    for mode in modes {
        let TransactionMode::SystemTime(time) = mode else { continue };
        check_unused(block, "AS OF SYSTEM TIME")?;
        let definitions = block.shared().definitions(&block.catalog());
        let value =
            row::evaluate_constant(time, &SqlType::Text, &definitions, block.identity(), None, &block.state.interrupt)?;
        let text = (!matches!(value, Value::Null)).then(|| text::to_text(&SqlType::Text, &value));
        let now = TimestampTz::from_unix_micros(clock::now());
        let settings = Settings { now, ..Settings::with_zone(&block.identity().zone) };
        let at = SnapshotAt::Time(row::resolve_system_time(text.as_deref(), &settings).await?);
        block.transaction()?.set_snapshot(at).await?;
    }
    Ok(())
}

fn check_unused(block: &TransactionBlock, clause: &str) -> Result<()> {
    if block.current.is_used() || block.current.savepoints() > 0 {
        let message = format!("SET TRANSACTION {clause} must be called before any query");
        return Err(Error::new(ErrorKind::ActiveTransaction, message));
    }
    Ok(())
}
