//! The first copy of a standby, which is a restore that also commits the position of its backup.

use super::backups::{self, Period};
use super::context::{ReplayContext, commit_at, lock_position, overtaken_error};
use crate::Progress;
use crate::log::Forks;
use crate::reconcile::{RemovedRows, reconcile};
use crate::restore::{RestoreSource, SourceOptions, StandbyCopy};
use atoll_macros::dyn_async;
use atoll_model::{Catalog, Error, ErrorKind, Result};
use atoll_ports::cluster::Transaction;
use atoll_ports::standby::ReplayPosition;
use std::sync::Arc;

struct FirstCopy {
    cx: ReplayContext,
    catalog: Catalog,
    position: ReplayPosition,
}

#[dyn_async]
impl StandbyCopy for FirstCopy {
    async fn commit(&self, txn: &dyn Transaction) -> Result<()> {
        let cx = &self.cx;
        if lock_position(&*cx.cluster, txn, &cx.standby).await?.is_some() {
            return Err(overtaken_error());
        }
        reconcile(txn, &self.catalog, &RemovedRows::default(), &cx.sites()?, &cx.spill_dir).await?;
        commit_at(txn, &self.position).await
    }
}

/// Opens the backup from which a standby starts. That is the newest one up to the time `limit`, or else the newest.
///
/// # Errors
/// `NotInPrerequisiteState` if no backup has a change log, and those of [`RestoreSource::open`].
pub async fn open_first_copy(cx: &ReplayContext, limit: Option<i64>) -> Result<(RestoreSource, Arc<dyn StandbyCopy>)> {
    let forks = Forks::read(cx.store.objects()).await?;
    let mut chosen = backups::newest(&cx.store, &forks, Period { from: None, to: limit }, |_, _| true).await?;
    if chosen.is_none() && limit.is_some() {
        chosen = backups::newest(&cx.store, &forks, Period::default(), |_, _| true).await?;
    }
    let (backup, position) = chosen.ok_or_else(|| {
        let message = format!("repository \"{}\" has no backup with a change log", cx.store.name());
        Error::new(ErrorKind::NotInPrerequisiteState, message)
            .hint("On the primary, set the repository's option log to 'on', and take a backup.")
    })?;
    let options = SourceOptions {
        backup: Some(backup.id),
        cluster: Some(backup.cluster),
        as_of: None,
        salvaged: false,
        prefers_own: false,
        spill_dir: cx.spill_dir.clone(),
    };
    let source = RestoreSource::open(&cx.store, &*cx.cluster, options, &Progress::default()).await?;
    let position = ReplayPosition {
        standby: cx.standby.id,
        cluster: backup.cluster,
        position,
        catalog: None,
        last_commit: Some(position.stamp.time),
        leaderless_as_of: Some(position.stamp.time),
    };
    let copy: Arc<dyn StandbyCopy> = Arc::new(FirstCopy { cx: cx.clone(), catalog: source.catalog.clone(), position });
    Ok((source, copy))
}
