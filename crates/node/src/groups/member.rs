//! A member of a group: the connections to it, and the group's tables in its terms.
//!
//! Invariants: transactions and the log have connections of their own, as a transaction that commits waits for the log. A table has an id of its own in each
//! group: sites lock by that, and a transaction that writes to two groups with the same leader would wait for itself.

use super::entry::damaged;
use super::store::{Owner, Store};
use atoll_model::{
    ClusterId, Error, FragmentId, RelationId, Result, Site as Definition, SiteEngine, SiteId, Table, Value, hash_values,
};
use atoll_ports::site::{Branch, BranchOptions, Capacity, Replica, Site};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// Tables that are kept in a member's terms. With one more, all are made anew.
const TABLES: usize = 4096;

/// A member.
pub(super) struct Member {
    pub(super) name: String,
    /// Where transactions run.
    pub(super) site: Arc<dyn Site>,
    pub(super) store: Store,
    /// Its probe is wanted now.
    pub(super) suspected: Notify,
    /// Somebody waits for it to apply batches.
    pub(super) awaited: Notify,
    owner: Owner,
    /// By where the group's definition lies, which is kept so that no other comes to lie there.
    tables: RwLock<HashMap<usize, [Arc<Table>; 2]>>,
}

impl Member {
    /// `open` gives the member's site, with connections of its own each time.
    pub(super) fn open(
        cluster: ClusterId,
        group: &Definition,
        member: &Definition,
        open: impl Fn(&Definition) -> Result<Arc<dyn Site>>,
    ) -> Result<Arc<Member>> {
        let owner = Owner { cluster, group: group.id, member: member.id };
        let log = table_id(owner, member.engine, RelationId(group.id.0));
        Ok(Arc::new(Member {
            name: member.name.clone(),
            site: open(member)?,
            store: Store::new(open(member)?, owner, log, &group.name),
            suspected: Notify::new(),
            awaited: Notify::new(),
            owner,
            tables: RwLock::default(),
        }))
    }

    pub(super) fn id(&self) -> SiteId {
        self.owner.member
    }

    /// The member's copy of what is a copy at the group.
    pub(super) fn copy(&self, at: &Replica) -> Replica {
        Replica { site: self.id(), fragment: at.fragment, table: self.table(&at.table) }
    }

    fn table(&self, table: &Arc<Table>) -> Arc<Table> {
        let place = Arc::as_ptr(table).addr();
        if let Some([_, own]) = self.tables.read().get(&place) {
            return own.clone();
        }
        let mut tables = self.tables.write();
        if tables.len() >= TABLES {
            tables.clear();
        }
        tables.entry(place).or_insert_with(|| [table.clone(), Arc::new(self.translate(table))])[1].clone()
    }

    /// A table of the group's, as the member is to know it.
    pub(super) fn translate(&self, table: &Table) -> Table {
        let mut own = Table { id: table_id(self.owner, self.site.engine(), table.id), ..table.clone() };
        for fragment in &mut own.fragments {
            if let Some(name) = fragment.adopted.remove(&self.owner.group) {
                fragment.adopted.insert(self.id(), name);
            }
        }
        own
    }

    /// The member's copy of a fragment, by its table as it was [logged](logged).
    pub(super) fn copy_by(&self, fragment: FragmentId, table: &str) -> Result<Replica> {
        let table: Table = serde_json::from_str(table).map_err(damaged)?;
        Ok(Replica { site: self.id(), fragment, table: Arc::new(self.translate(&table)) })
    }

    /// Makes sure that it has a table that is adopted, as it is declared and fit for a group. The answer is a branch that has looked at it.
    pub(super) async fn inspect(&self, copy: &Replica) -> Result<Arc<dyn Branch>> {
        let branch = self.site.begin(BranchOptions::default()).await?;
        branch.define(copy, None).await?;
        self.site.check_member_table(copy).await?;
        Ok(branch)
    }

    /// What the names of branches begin with that leaders prepare here. They are no coordinator's, so recovery leaves them alone.
    pub(super) fn prefix(&self) -> String {
        let Owner { cluster, group, member } = self.owner;
        format!("atoll_group_{cluster}_{group}_{member}_")
    }

    /// An error of the member, for somebody who has named the group.
    pub(super) fn blame(&self, error: &Error) -> Error {
        let blamed = Error::new(error.kind(), format!("member \"{}\": {}", self.name, error.message()));
        let blamed = error.detail_text().into_iter().fold(blamed, Error::detail);
        error.hint_text().into_iter().fold(blamed, Error::hint)
    }
}

/// A table as the log has it. The list of its fragments may be long, and matters to a copy only where there is one, or one is adopted.
pub(super) fn logged(table: &Table) -> Result<String> {
    let matters = table.fragments.len() == 1 || table.fragments.iter().any(|fragment| !fragment.adopted.is_empty());
    let fragments = if matters { table.fragments.clone() } else { Default::default() };
    serde_json::to_string(&Table { fragments, splitting: Default::default(), ..table.clone() })
        .map_err(|error| Error::internal(format!("table \"{}\" cannot be logged: {error}", table.name)))
}

/// An id that no catalog gives. Nothing is stored by it, and two tables that have the same one merely share locks.
fn table_id(owner: Owner, engine: SiteEngine, table: RelationId) -> RelationId {
    // Embedded members may share a store. At servers, locks that did not meet at one member must not meet at the next leader.
    let member = if engine == SiteEngine::Embedded { owner.member.0 } else { 0 };
    let [group, member, table] = [owner.group.0, member, table.0].map(|id| Value::Int8(id.into()));
    RelationId(1 << 31 | hash_values(&[&group, &member, &table]) as u32)
}

/// The sites that can be members of a group, as the node provides them.
pub(crate) trait MemberSites: Send + Sync {
    /// Opens a site with its own connection pool.
    fn open_member(&self, definition: &Definition) -> Result<Arc<dyn Site>>;

    /// Returns the connection limits of an open site, if it has any.
    fn capacity(&self, site: SiteId) -> Option<Capacity>;
}
