//! The registry of the temporary schemas that this node's sessions use.
//!
//! Invariant: a schema is registered before it is created, and until its session ends. A temporary schema of this node
//! that is in the catalog but not in the registry is therefore abandoned.

use atoll_model::{NodeId, RelationId, SessionKey};
use atoll_ports::cluster::PrivateObjects;
use atoll_query::uuids;
use atoll_sql::syntax::tree::OnCommit;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::Arc;
use tokio::sync::Notify;

/// The temporary schemas in use.
#[derive(Default)]
pub(crate) struct TemporarySchemas {
    numbers: Mutex<HashSet<u64>>,
    /// Notified when a session with a temporary schema ends.
    pub(crate) abandoned: Notify,
}

/// A session's temporary schema, which may not be in the catalog. Dropping this value abandons the schema.
pub(crate) struct TemporarySchema {
    registry: Arc<TemporarySchemas>,
    pub(crate) key: SessionKey,
    pub(crate) name: Arc<str>,
    pub(crate) objects: Arc<PrivateObjects>,
    /// The tables with an ON COMMIT action, in the order of their creation.
    pub(crate) on_commit: Mutex<Vec<(RelationId, OnCommit)>>,
}

impl TemporarySchemas {
    pub(crate) fn register(self: &Arc<Self>, node: Option<NodeId>) -> TemporarySchema {
        let (time, random) = uuids::next().as_u64_pair();
        let number = time ^ random;
        self.numbers.lock().insert(number);
        let key = SessionKey { node, number };
        let name = format!("pg_temp_{number}").into();
        let objects = Arc::new(PrivateObjects::new(number));
        TemporarySchema { registry: self.clone(), key, name, objects, on_commit: Mutex::default() }
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.numbers.lock().contains(&number)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.numbers.lock().is_empty()
    }
}

impl Drop for TemporarySchema {
    fn drop(&mut self) {
        self.registry.numbers.lock().remove(&self.key.number);
        self.registry.abandoned.notify_one();
    }
}
