//! Gives new objects their owner and default privileges.
//!
//! Invariant: only the objects that one command creates are affected, because IDs are assigned in order under the
//! catalog lock.

use atoll_model::{BOOTSTRAP_ROLE, CatalogCommand, Result, TableChange};
use atoll_ports::cluster::Transaction;
use std::sync::Arc;

/// Applies an authorized catalog command, and makes `owner` the owner of the objects that it creates.
pub(super) async fn apply_as_owner(txn: &Arc<dyn Transaction>, command: CatalogCommand, owner: &str) -> Result<()> {
    if owner == BOOTSTRAP_ROLE && txn.catalog().access.defaults.is_empty() {
        return txn.apply(command).await;
    }
    let new_table = match &command {
        // A new table may need replica groups, which must be created before the catalog is locked.
        CatalogCommand::CreateTable(table)
        | CatalogCommand::CreateTopic { table, .. }
        | CatalogCommand::CreateMaterialized { table, .. } => Some(table.name.clone()),
        CatalogCommand::CreateSequence(_)
        | CatalogCommand::CreateView { .. }
        | CatalogCommand::CreateEndpoint { .. }
        | CatalogCommand::CreateConsumer { .. }
        | CatalogCommand::CreateExtension { .. }
        | CatalogCommand::CreateCollation { .. }
        | CatalogCommand::DefineRoutine { .. }
        | CatalogCommand::Type(_)
        | CatalogCommand::AlterTable { change: TableChange::AddColumn(_) | TableChange::AddIdentity { .. }, .. } => {
            txn.lock_definitions(&[]).await?;
            None
        }
        _ => return txn.apply(command).await,
    };
    let next_id = txn.catalog().next_id;
    txn.apply(command).await?;
    let first_id = new_table.and_then(|name| Some(txn.catalog().table(name)?.id.0)).unwrap_or(next_id);
    txn.apply(CatalogCommand::InitializeAccess { first_id, owner: owner.into() }).await
}
