//! Keeps a standby from changing the data that it shares with its primary.
//!
//! Invariant: a change is checked when it is made, and again after its commit has a stamp. So once all nodes know of a
//! demotion, a new stamp follows every commit that can still succeed.
//! Tests: `standby_rejects_writes_until_it_is_promoted`, `switchover_and_the_way_back_lose_no_commit`.

use super::Entrance;
use crate::shared::context::NodeContext;
use crate::transaction::capture::CaptureState;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Footprint, RelationId, Result, SchemaId, Table, TableChange,
};
use parking_lot::Mutex;

impl Entrance<'_> {
    /// Returns true if only a primary may change the rows of a table.
    fn needs_primary(&self, table: &Table) -> bool {
        !self.locks.options.is_replay
            && self.catalog().with_definitions(|own| {
                !own.schemas().is_temporary(table.name.schema()) && !own.logging().is_stream(table)
            })
    }

    pub(super) fn check_not_standby(&self, table: &Table) -> Result<()> {
        let catalog = self.locks.node.catalog.current.load();
        if !catalog.is_standby() || !self.needs_primary(table) {
            return Ok(());
        }
        catalog.check_primary(format_args!("write to \"{}\"", table.name))
    }

    /// Makes the commit check again that the cluster is the primary.
    pub(super) fn record_write(&self, table: &Table) {
        if self.needs_primary(table) {
            self.capture_state.lock().needs_primary = true;
        }
    }

    /// Like [`Entrance::check_not_standby`] and [`Entrance::record_write`], for a command that leads to `next`.
    pub(in crate::transaction) fn enter_command(
        &self,
        previous: &Catalog,
        next: &Catalog,
        command: &CatalogCommand,
    ) -> Result<()> {
        if self.locks.options.is_replay || is_local(command) {
            return Ok(());
        }
        let latest = self.locks.node.catalog.latest();
        if !latest.is_standby() && latest.repositories().logged().is_none() {
            self.capture_state.lock().needs_primary = true;
            return Ok(());
        }
        // Sessions of a former primary must be able to drop their temporary objects.
        let footprint = Footprint::between(previous, next);
        let was_temporary = |id: &RelationId| {
            previous.objects().securable(*id).is_some_and(|object| {
                let schema = previous.objects().location_of(object).1;
                previous.schemas().is_temporary(schema.unwrap_or(SchemaId(id.0)))
            })
        };
        if footprint.has_temporary && footprint.changed.iter().all(was_temporary) {
            return Ok(());
        }
        self.capture_state.lock().needs_primary = true;
        latest.check_primary("change the catalog")
    }
}

/// Returns true for a command that concerns only this cluster's servers and the placement of its rows.
fn is_local(command: &CatalogCommand) -> bool {
    use CatalogCommand as C;
    matches!(
        command,
        C::Standby(_)
            | C::Repository(_)
            | C::SetClusterSettings(_)
            | C::SetHostRules(_)
            | C::SetStreamScope(_)
            | C::CreateSite { .. }
            | C::AlterSite { .. }
            | C::DropSite { .. }
            | C::BeginMove { .. }
            | C::CancelMove { .. }
            | C::PromoteReplica { .. }
            | C::MarkSiteStale { .. }
            | C::Rejoin { .. }
            | C::MarkSiteDataLost { .. }
            | C::RebuildReplica { .. }
            | C::AcceptLoss { .. }
            | C::Repartition { .. }
            | C::Layout { .. }
            | C::InitializeAccess { .. }
            | C::AlterTable { change: TableChange::SetGlobalIndexState(..), .. }
    )
}

/// Waits until this node has checked the repository, if the next commit depends on that.
pub(in crate::transaction) async fn await_fence(node: &NodeContext) {
    let catalog = node.catalog.latest();
    node.fence.wait(&catalog).await;
}

/// Checks that a transaction may commit the changes that need a primary.
///
/// # Errors
/// `ReadOnlyTransaction`, or `SerializationFailure` if the changes would be missing from the log of a promotion.
pub(in crate::transaction) fn admit(node: &NodeContext, capture: &Mutex<CaptureState>) -> Result<()> {
    let catalog = node.catalog.current.load();
    node.fence.admit(&catalog)?;
    // No backup precedes such a log, so nothing waits for the transactions that bypass it.
    let continued = catalog.change_log().as_ref().filter(|log| log.parent.is_some());
    if continued.is_some_and(|log| capture.lock().has_other_log(log.id)) {
        return Err(Error::new(ErrorKind::SerializationFailure, "the cluster was promoted during the transaction")
            .hint("Retry the transaction."));
    }
    Ok(())
}
