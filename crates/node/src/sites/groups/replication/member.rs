//! A member of a group: its connections, and the translation of the group's tables for it.
//!
//! Invariants:
//!
//! - Transactions and the log use separate connections, because a committing transaction waits for the log.
//!   Test: `commit_succeeds_while_transactions_hold_all_connections`.
//! - A table has a different ID in each group. Sites lock by table ID, so a transaction that writes to two groups with
//!   the same leader would otherwise block itself. Test: `table_has_a_different_id_in_each_group`.

use crate::sites::groups::embedded::decisions;
use crate::sites::groups::embedded::node_log::NodeLog;
use crate::sites::groups::external::store::{LogOwner, MemberStore};
use crate::sites::groups::log::entry::corruption_error;
use crate::sites::groups::log::log_store::LogStore;
use atoll_model::{
    ClusterId, ColumnMask, Error, FragmentId, ParticipantId, RelationId, Result, Site as Definition, SiteEngine,
    SiteId, Table, Value, hash_values,
};
use atoll_ports::group::{MEMBER_TABLE_BIT, MemberId};
use atoll_ports::site::{Branch, BranchOptions, Capacity, Replica, Site};
use atoll_protocol::Backoff;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Maximum number of cached table translations. The cache is cleared when it is full.
const MAX_CACHED_TABLES: usize = 4096;

/// Backoff between attempts to reach a failed member.
pub(crate) const RETRY_BACKOFF: Backoff =
    Backoff { initial_delay: Duration::from_millis(20), max_delay: Duration::from_millis(500) };

/// Timeout for a request. It is needed because a member can respond to health probes even though the request's own
/// connection is dead.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A member of a replica group.
pub(crate) struct Member {
    pub(crate) name: String,
    /// The site on which transactions run.
    pub(crate) site: Arc<dyn Site>,
    /// The log table, which is unused if there is a node log.
    pub(crate) store: Arc<MemberStore>,
    pub(crate) node_log: Option<NodeLog>,
    /// Notified to request an immediate probe.
    pub(crate) probe_requested: Notify,
    /// Notified when a caller is waiting for the member to apply batches.
    pub(crate) apply_requested: Notify,
    /// The same signal for the task that sends the batches.
    pub(crate) append_requested: Notify,
    owner: LogOwner,
    /// This member's versions of the table definitions, keyed by the memory address of the original definition. Each
    /// entry retains that definition, so that its address cannot be reused.
    tables: RwLock<BTreeMap<usize, [Arc<Table>; 2]>>,
}

impl Member {
    /// Opens a member of a converted group. Each call of `open` must return the member's site with its own connections.
    pub(crate) fn open(
        cluster: ClusterId,
        group: &Definition,
        member: &Definition,
        open: impl Fn(&Definition) -> Result<Arc<dyn Site>>,
    ) -> Result<Arc<Member>> {
        let uses_node_log = true;
        Member::open_with_log(cluster, group, member, uses_node_log, open)
    }

    /// Like [`Member::open`], for a group that may still use the log table. External databases always do.
    pub(crate) fn open_with_log(
        cluster: ClusterId,
        group: &Definition,
        member: &Definition,
        uses_node_log: bool,
        open: impl Fn(&Definition) -> Result<Arc<dyn Site>>,
    ) -> Result<Arc<Member>> {
        let owner = LogOwner { cluster, group: group.id, member: member.id };
        let is_embedded = member.engine == SiteEngine::Embedded;
        let log_site = open(member)?;
        let log = table_id(owner, is_embedded, RelationId(group.id.0));
        let store = Arc::new(MemberStore::new(log_site.clone(), owner, log, &group.name));
        let id = MemberId { group: group.id, site: member.id };
        Ok(Arc::new(Member {
            name: member.name.clone(),
            site: open(member)?,
            node_log: (uses_node_log && is_embedded).then(|| NodeLog::new(log_site, id, store.clone())),
            store,
            probe_requested: Notify::new(),
            apply_requested: Notify::new(),
            append_requested: Notify::new(),
            owner,
            tables: RwLock::default(),
        }))
    }

    pub(crate) fn log(&self) -> &dyn LogStore {
        match &self.node_log {
            Some(log) => log,
            None => &*self.store,
        }
    }

    /// Ends the delays in which the member's batches accumulate.
    pub(crate) fn request_apply(&self) {
        self.append_requested.notify_one();
        self.apply_requested.notify_one();
    }

    pub(crate) fn id(&self) -> SiteId {
        self.owner.member
    }

    pub(crate) fn group(&self) -> SiteId {
        self.owner.group
    }

    pub(crate) fn is_embedded(&self) -> bool {
        self.site.engine() == SiteEngine::Embedded
    }

    /// Translates a replica of the group to the member's replica.
    pub(crate) fn replica(&self, replica: &Replica) -> Replica {
        // Any other log has whole rows, which an external member may have to apply.
        let needed = if self.node_log.is_some() { replica.needed } else { ColumnMask::ALL };
        Replica::new(self.id(), replica.fragment, self.table(&replica.table))
            .needing(needed)
            .projecting(replica.projection)
    }

    fn table(&self, table: &Arc<Table>) -> Arc<Table> {
        let address = Arc::as_ptr(table).addr();
        if let Some([_, translated]) = self.tables.read().get(&address) {
            return translated.clone();
        }
        let mut tables = self.tables.write();
        if tables.len() >= MAX_CACHED_TABLES {
            tables.clear();
        }
        tables.entry(address).or_insert_with(|| [table.clone(), Arc::new(self.translate(table))])[1].clone()
    }

    /// Translates one of the group's table definitions for this member.
    pub(crate) fn translate(&self, table: &Table) -> Table {
        let id = table_id(self.owner, self.is_embedded() && self.node_log.is_none(), table.id);
        let mut translated = Table { id, ..table.clone() };
        for fragment in &mut translated.fragments {
            if let Some(name) = fragment.adopted.remove(&self.owner.group) {
                fragment.adopted.insert(self.id(), name);
            }
        }
        translated
    }

    /// Returns the member's replica of a fragment, given a table definition encoded by [`encode_table`].
    pub(crate) fn replica_from_log(&self, fragment: FragmentId, table: &str) -> Result<Replica> {
        let table = Table::from_json(table).map_err(corruption_error)?;
        Ok(Replica::new(self.id(), fragment, Arc::new(self.translate(&table))))
    }

    /// Checks that the member has an adopted table that matches its declaration and is suitable for a group. Returns
    /// the branch used for the check.
    pub(crate) async fn check_adopted_table(&self, replica: &Replica) -> Result<Arc<dyn Branch>> {
        let branch = self.site.begin(BranchOptions::default()).await?;
        branch.define(replica, None).await?;
        self.site.check_member_table(replica).await?;
        Ok(branch)
    }

    /// Returns the name prefix of the branches that leaders prepare on this member. They belong to no coordinator, so
    /// recovery ignores them.
    pub(crate) fn prepared_name_prefix(&self) -> String {
        let LogOwner { cluster, group, member } = self.owner;
        format!("atoll_group_{cluster}_{group}_{member}_")
    }

    /// Adds the member's name to an error, for a client that addressed the group.
    pub(crate) fn annotate_error(&self, error: &Error) -> Error {
        let annotated = error.reworded(error.to_string()).at_member(&self.name);
        let annotated = error.detail_text().into_iter().fold(annotated, Error::detail);
        error.hint_text().into_iter().fold(annotated, Error::hint)
    }

    /// Returns this member's replica of the table of decisions, or `None` for an external database.
    pub(crate) fn decision_replica(&self) -> Option<Replica> {
        (self.site.engine() == SiteEngine::Embedded).then(|| self.replica(&decisions::replica(self.group())))
    }
}

/// Encodes a table definition for the log. The fragment list can be long, so it is included only if a replica needs it:
/// when there is a single fragment or an adopted one.
pub(crate) fn encode_table(table: &Table) -> Result<String> {
    let needs_fragments =
        table.fragments.len() == 1 || table.fragments.iter().any(|fragment| !fragment.adopted.is_empty());
    let fragments = if needs_fragments { table.fragments.clone() } else { Default::default() };
    Table { fragments, repartitioning: Default::default(), ..table.clone() }
        .to_json()
        .map_err(|error| Error::internal(format!("could not encode table \"{}\" for the log: {error}", table.name)))
}

/// Returns a table ID that no catalog assigns. It is not used for storage, so a collision only makes two tables share
/// locks.
fn table_id(owner: LogOwner, is_per_member: bool, table: RelationId) -> RelationId {
    // Embedded members may share a store, so they need distinct IDs if followers take locks. All others use the same ID
    // on every member, so that the next leader can take the same locks.
    let member = if is_per_member { owner.member.0 } else { 0 };
    let [group, member, table] = [owner.group.0, member, table.0].map(|id| Value::Int8(id.into()));
    RelationId(MEMBER_TABLE_BIT | hash_values(&[&group, &member, &table]) as u32)
}

/// The node's sites, as needed to open them as members of a group.
pub(crate) trait MemberSites: Send + Sync {
    /// See [`Environment::group_runtime`](crate::Environment::group_runtime).
    fn group_runtime(&self, is_embedded: bool) -> Option<tokio::runtime::Handle>;

    /// Opens a site with its own connection pool.
    fn open_member(&self, definition: &Definition) -> Result<Arc<dyn Site>>;

    /// Returns one of a participant's open sites.
    fn participant_site(&self, participant: ParticipantId) -> Option<Arc<dyn Site>>;

    /// Returns the connection limits of an open site, if it has any.
    fn capacity(&self, site: SiteId) -> Option<Capacity>;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_different_id_in_each_group() {
        let owner = |group| LogOwner { cluster: ClusterId(1), group: SiteId(group), member: SiteId(1) };
        for is_per_member in [false, true] {
            assert_ne!(
                table_id(owner(2), is_per_member, RelationId(7)),
                table_id(owner(3), is_per_member, RelationId(7))
            );
        }
    }
}
