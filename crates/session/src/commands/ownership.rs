//! Gives new objects their owner and default privileges.
//!
//! Invariant: only the objects that one command creates are affected.

use atoll_model::{BOOTSTRAP_ROLE, CatalogCommand, PublicationCommand, Result, TableChange};
use atoll_ports::cluster::Transaction;
use std::sync::Arc;

/// Applies an authorized catalog command, and makes `owner` the owner of the objects that it creates. Without one, the
/// caller sets their owners and privileges.
pub(super) async fn apply_as_owner(
    txn: &Arc<dyn Transaction>,
    command: CatalogCommand,
    owner: Option<&str>,
) -> Result<()> {
    let owner = owner.filter(|owner| *owner != BOOTSTRAP_ROLE || !txn.catalog().access().defaults.is_empty());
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
    txn.apply_as(command, owner.filter(|_| creates_objects).map(str::to_owned)).await
}
