//! Moves that backfill a new replica, CANCEL MOVE, and the rows of `atoll.moves`.

use super::checkpoint::Pass;
use super::{ReplicaKey, ReplicaManager};
use crate::cluster::term::{NodeRequest, term_ended};
use crate::shared::context::NodeContext;
use crate::shared::serving::maintenance_options;
use crate::transaction::Txn;
use atoll_model::{CatalogCommand, Error, ErrorKind, RelationName, Result, SiteId, Table};
use atoll_ports::cluster::{CommitControl as _, MoveInfo, MoveRequest, SchemaChanges as _, SiteInfo};
use atoll_ports::site::BranchOptions;
use std::sync::Arc;
use std::time::Duration;

/// Lock timeout for starting or cancelling a move while the table is in use.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a move, and waits for it to finish if requested.
pub(crate) async fn move_fragment(manager: &ReplicaManager, request: MoveRequest) -> Result<()> {
    let MoveRequest { table, fragment, from, to, wait } = request;
    let begin = CatalogCommand::BeginMove { table: table.clone(), fragment: fragment.clone(), from, to: to.clone() };
    // The first attempt releases an earlier replica on the site, if that is kept only for AS OF SYSTEM TIME.
    match apply(&manager.node, begin.clone()).await {
        Err(error) if matches!(error.kind(), ErrorKind::NotInPrerequisiteState | ErrorKind::ObjectInUse) => {
            wait_for_purge(&manager.node, &table, &fragment, &to).await;
            apply(&manager.node, begin).await?;
        }
        outcome => outcome?,
    }
    let catalog = manager.node.catalog.latest();
    let (moved_table, position) = catalog.placement().fragment_named(Some(&table), &fragment)?;
    // The backfill task belongs to the root of the co-located tables.
    let root = catalog
        .placement()
        .co_located(moved_table.id)
        .first()
        .and_then(|id| catalog.tables().get(id))
        .unwrap_or(moved_table);
    let replica = (root.fragments[position].id, catalog.sites().named(&to).map_or(SiteId(0), |s| s.id));
    manager.node.serving.wake.notify_one();
    if wait { wait_for_backfill(manager, replica, &fragment).await } else { Ok(()) }
}

/// Waits a limited time for an earlier replica on the target site to be purged.
async fn wait_for_purge(node: &Arc<NodeContext>, table: &RelationName, fragment: &str, to: &str) {
    let catalog = node.catalog.latest();
    let (Ok((table, position)), Some(site)) =
        (catalog.placement().fragment_named(Some(table), fragment), catalog.sites().named(to))
    else {
        return;
    };
    let group = catalog.placement().co_located(table.id);
    let fragments = || group.iter().filter_map(|id| Some(catalog.tables().get(id)?.fragments.get(position)?.id));
    let deadline = tokio::time::Instant::now() + LOCK_TIMEOUT;
    while fragments().any(|id| node.catalog.is_being_purged(site.id, id)) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

pub(super) async fn wait_for_backfill(manager: &ReplicaManager, replica: ReplicaKey, name: &str) -> Result<()> {
    loop {
        let state_changed = manager.node.serving.step_finished.notified();
        tokio::pin!(state_changed);
        state_changed.as_mut().enable();
        let definitions = manager.node.catalog.current.load_full();
        let fragment =
            definitions.placement().fragment_by_id(replica.0).map(|(table, position)| &table.fragments[position]);
        match fragment {
            None => {
                return Err(Error::new(
                    ErrorKind::NotInPrerequisiteState,
                    format!("fragment \"{name}\" was dropped or truncated during the move"),
                )
                .hint("The move of a truncated fragment continues. See atoll.moves."));
            }
            Some(f) if f.replicas.contains(&replica.1) => return Ok(()),
            Some(f) if !f.all_replicas().any(|site| site == replica.1) => {
                return Err(Error::new(
                    ErrorKind::NotInPrerequisiteState,
                    format!("the move of fragment \"{name}\" was cancelled"),
                ));
            }
            Some(_) => {}
        }
        let failure = match manager.node.role.follower_term() {
            None => backfill_error(manager, replica),
            Some(term) => term.call_coordinator(&NodeRequest::BackfillError(replica.0, replica.1)).await?,
        };
        if let Some(error) = failure {
            return Err(error);
        }
        // Poll as well, in case the state changes without a notification.
        tokio::select! {
            _ = tokio::time::timeout(super::POLL_INTERVAL, state_changed) => {}
            () = manager.node.role.term_ended() => return Err(term_ended()),
        }
    }
}

/// Returns the error that stopped a backfill, if any. Must be called on the node that runs the backfill.
pub(crate) fn backfill_error(manager: &ReplicaManager, replica: ReplicaKey) -> Option<Error> {
    manager.backfill_status(replica).filter(|status| status.failed)?.error
}

/// Returns true if a backfill has stopped, or was last delayed by a site that is down or has a failed disk.
pub(crate) fn is_blocked(manager: &ReplicaManager, replica: ReplicaKey) -> bool {
    let is_outage = |error: Error| matches!(error.kind(), ErrorKind::SiteUnavailable | ErrorKind::Io);
    manager.backfill_status(replica).is_some_and(|status| status.failed || status.error.is_some_and(is_outage))
}

/// Cancels a move.
pub(crate) async fn cancel_move(node: &Arc<NodeContext>, table: &RelationName, fragment: &str) -> Result<()> {
    apply(node, CatalogCommand::CancelMove { table: table.into(), fragment: fragment.into() }).await?;
    node.serving.wake.notify_one();
    node.serving.step_finished.notify_waiters();
    Ok(())
}

async fn apply(node: &Arc<NodeContext>, command: CatalogCommand) -> Result<()> {
    let txn = Txn::begin(node, BranchOptions { lock_timeout: LOCK_TIMEOUT, ..maintenance_options() });
    txn.apply(command).await?;
    txn.commit().await.map(|_| ())
}

/// Returns the rows of `atoll.moves`.
pub(crate) fn list_moves(manager: &ReplicaManager) -> Vec<MoveInfo> {
    let definitions = manager.node.catalog.current.load_full();
    let site = |id: SiteId| definitions.sites().name_of(id);
    let mut all: Vec<MoveInfo> = manager.finished_moves.lock().iter().cloned().collect();
    let move_info = |table: &Table, position: usize, to: SiteId, replaces: Option<SiteId>, is_stale: bool| {
        let fragment = &table.fragments[position];
        let status = manager.backfill_status((fragment.id, to));
        let checkpoint = status.as_ref().map(|s| &s.checkpoint);
        let state = match checkpoint.map(|c| c.pass) {
            _ if is_stale && fragment.lost => "waiting for ACCEPT DATA LOSS",
            _ if is_stale => "waiting for the site",
            _ if status.as_ref().is_some_and(|s| s.failed) => "failed",
            None => "starting",
            Some(Pass::Copy) => "copying",
            Some(Pass::Verify) => "verifying",
            Some(Pass::Done) => "switching",
        };
        MoveInfo {
            table: definitions.display_name(&table.name),
            fragment: fragment.name.clone(),
            source: replaces.map(site),
            target: site(to),
            state: state.into(),
            rows: checkpoint.map_or(0, |c| c.rows),
            rows_estimated: manager.node.sites.statistics(table, fragment.id).rows,
            rows_written: checkpoint.map_or(0, |c| c.written),
            started_at: checkpoint.map(|c| c.started_at),
            last_error: status.as_ref().and_then(|s| s.error.as_ref()).map(|e| e.message().to_owned()),
        }
    };
    for table in definitions.tables().values() {
        for (position, fragment) in table.fragments.iter().enumerate() {
            all.extend(
                fragment.joining.iter().map(|(to, pending)| move_info(table, position, *to, pending.replaces, false)),
            );
            all.extend(
                fragment
                    .stale_replicas
                    .iter()
                    .map(|(to, pending)| move_info(table, position, *to, pending.replaces, true)),
            );
        }
    }

    all
}
