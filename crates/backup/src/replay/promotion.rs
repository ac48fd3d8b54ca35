//! Ends the replay for a promotion.
//!
//! Invariant: the position becomes final under its lock, so no batch commits afterwards.

use super::context::{begin, lock_position};
use super::{rows, sequences};
use atoll_model::{CatalogCommand, Promotion, PromotionStep, PromotionTarget, Result, Standby, StandbyChange};
use atoll_ports::backup::has_backed_up_rows;
use atoll_ports::cluster::{Cluster, Transaction};

/// Makes new sequence values and hidden keys exceed those of the primary, and reports the final position to the
/// promotion. Cancels the promotion instead if the standby is past its target.
///
/// # Errors
/// Any error from the sites, or `SerializationFailure` if the standby no longer follows.
pub async fn finish_replay(cluster: &dyn Cluster, standby: &Standby, promotion: Promotion) -> Result<()> {
    let txn = begin(cluster);
    let applied = lock_position(cluster, &*txn, standby).await?;
    txn.lock_definitions(&[]).await?;
    let last_commit = applied.and_then(|applied| applied.last_commit.or(standby.origin.map(|own| own.stamp.time)));
    let change = match promotion.target {
        PromotionTarget::Time(time) if last_commit > Some(time) => {
            StandbyChange::Cancel("the standby has already applied commits after that time".to_owned())
        }
        _ => {
            let row_id_offset = highest_hidden_key(&*txn).await?;
            let catalog = txn.catalog();
            if promotion.step != (PromotionStep::Applying { is_switchover: true }) {
                sequences::skip_lost_values(cluster, &catalog).await?;
            }
            let mut settings = catalog.cluster_settings().clone();
            settings.row_id_offset = settings.row_id_offset.max(row_id_offset);
            txn.apply(CatalogCommand::SetClusterSettings(settings)).await?;
            StandbyChange::Advance(PromotionStep::Applied(applied.map(|applied| applied.position)))
        }
    };
    txn.apply(CatalogCommand::Standby(change)).await?;
    txn.commit().await.map(drop)
}

async fn highest_hidden_key(txn: &dyn Transaction) -> Result<i64> {
    txn.begin_statement().await?;
    let catalog = txn.catalog();
    let mut highest = 0;
    for table in catalog.tables().values() {
        if !table.has_hidden_key() || !has_backed_up_rows(&catalog, table) {
            continue;
        }
        for position in 0..table.fragments.len() {
            let last = rows::last_row(txn, table, position).await?;
            highest = last.and_then(|row| table.key_of(&row).pop()?.as_i64()).unwrap_or(0).max(highest);
        }
    }
    Ok(highest)
}
