//! Gives new objects their owner and default privileges.
//!
//! Invariant: only the objects that one command creates are affected.

use atoll_model::{BOOTSTRAP_ROLE, CatalogCommand, PublicationCommand, Result, TableChange};
use atoll_ports::cluster::Transaction;
use std::sync::Arc;

/// Applies an authorized catalog command, and makes `owner` the owner of the objects that it creates.
pub(super) async fn apply_as_owner(txn: &Arc<dyn Transaction>, command: CatalogCommand, owner: &str) -> Result<()> {
    let needs_access = owner != BOOTSTRAP_ROLE || !txn.catalog().access().defaults.is_empty();
    let creates_objects = matches!(
        command,
        CatalogCommand::CreateTable(_)
            | CatalogCommand::CreateTopic { .. }
            | CatalogCommand::CreateMaterialized { .. }
            | CatalogCommand::CreateSequence(_)
            | CatalogCommand::CreateView { .. }
            | CatalogCommand::CreateEndpoint { .. }
            | CatalogCommand::CreateConsumer { .. }
            | CatalogCommand::CreateExtension { .. }
            | CatalogCommand::CreateCollation { .. }
            | CatalogCommand::Publication(PublicationCommand::Create { .. })
            | CatalogCommand::DefineRoutine { .. }
            | CatalogCommand::DefineAuxiliary(_)
            | CatalogCommand::Type(_)
            | CatalogCommand::AlterTable { change: TableChange::AddColumn(_) | TableChange::AddIdentity { .. }, .. }
    );
    txn.apply_as(command, (needs_access && creates_objects).then(|| owner.to_owned())).await
}
