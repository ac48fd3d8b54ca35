//! The context in which a cluster operation runs.

use crate::ddl::{Binder, user_relation_name};
use crate::shared::EngineShared;
use atoll_model::{RelationName, Result};
use atoll_ports::cluster::Transaction;
use atoll_query::access::Identity;
use atoll_query::names::SearchPath;
use atoll_sql::syntax::tree::QualifiedName;
use std::sync::Arc;

/// The state of the session that a cluster operation depends on.
pub(crate) struct ClusterContext<'a> {
    /// The state that all sessions share.
    pub(crate) shared: &'a Arc<EngineShared>,
    /// The session's role and time zone.
    pub(crate) identity: &'a Identity,
    /// True inside an explicit transaction block.
    pub(crate) is_in_block: bool,
    /// The session's open transaction, if any.
    pub(crate) txn: Option<&'a dyn Transaction>,
}

impl ClusterContext<'_> {
    pub(super) fn relation_name(&self, name: &QualifiedName) -> Result<RelationName> {
        let definitions = self.shared.definitions(&self.shared.cluster.catalog());
        user_relation_name(&Binder::new(&definitions, self.identity, ""), name)
    }

    /// Resolves a table in the search path, or else by the name that the `atoll.*` views show for it.
    pub(super) fn table_name(&self, name: &str) -> RelationName {
        let catalog = self.shared.cluster.catalog();
        SearchPath::new(&catalog, self.identity).displayed(&catalog, name)
    }
}
