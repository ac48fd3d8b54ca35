//! *Unspread tables*: default tables that have a single fragment, in the *home group* of their database. A transaction
//! on such tables involves only that group. To *spread* a table is to give it hash fragments in all default groups.
//!
//! Invariant: a table spreads at most once, and never after a statement has chosen its layout.

use super::{Catalog, DefaultLayout, LayoutRequest, RelationName, Table};
use crate::{DatabaseId, Result, SiteId, Tag};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The reason for spreading a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SpreadCause {
    /// A statement needs the fragments.
    Statement,
    /// The background job has chosen the table. The change yields to all statements.
    Automatic,
}

impl LayoutRequest {
    /// Creates the request that spreads an unspread table.
    pub fn spreading(cause: SpreadCause) -> Self {
        LayoutRequest { spread: Some(cause), ..LayoutRequest::default() }
    }
}

impl Table {
    /// Returns true if a layout change with [`SpreadCause::Automatic`] is in progress.
    pub fn is_spreading_automatically(&self) -> bool {
        self.repartitioning.in_progress.as_ref().is_some_and(|change| change.by_load && change.layout.is_some())
    }

    /// Returns the prefix of the fragment names that an unspread table will have. Renaming a table does not change it.
    pub(super) fn spread_prefix(&self) -> &str {
        self.fragments.first().and_then(|only| only.name.strip_suffix("_0")).unwrap_or(self.name.as_str())
    }
}

impl Catalog {
    /// Returns the number of fragments of a spread table, or `None` outside a cluster. It is large enough that nodes
    /// that join later can take over some of the fragments.
    pub fn spread_fragment_count(&self) -> Option<u32> {
        let node_sites = self.sites.values().filter(|site| site.node().is_some()).count();
        (node_sites > 0).then(|| (node_sites * 4).clamp(12, 1024) as u32)
    }

    /// Returns true if new default tables without layout options are unspread.
    pub(super) fn starts_tables_together(&self) -> bool {
        self.cluster_settings.default_layout == DefaultLayout::Together
    }

    /// Returns true for an unspread table, even while it is spreading.
    pub fn is_unspread(&self, table: &Table) -> bool {
        self.unspread_group(table).is_some()
    }

    /// Returns the group that stores a table, if the table is unspread.
    pub fn unspread_group(&self, table: &Table) -> Option<SiteId> {
        self.site_before_spreading(table).filter(|site| self.is_default_group(*site))
    }

    pub(super) fn site_before_spreading(&self, table: &Table) -> Option<SiteId> {
        let may_spread = self.allocations.get(&table.id)?.may_spread && table.fragments.len() == 1;
        table.fragments.first()?.replicas.first().copied().filter(|_| may_spread)
    }

    /// Returns true for an unspread table whose indexes and co-located tables allow a layout change.
    pub fn can_spread(&self, table: &Table) -> bool {
        self.is_unspread(table)
            && self.check_may_be_split(table).is_ok()
            && self.co_located_tables(table.id).iter().flat_map(|own| &own.indexes).all(|index| !index.invalid)
    }

    /// Returns the unspread table that [`Catalog::fragment_named`] would find if all tables were spread.
    pub fn unspread_table_of(&self, table: Option<&RelationName>, fragment: &str) -> Option<&Arc<Table>> {
        let (prefix, number) = fragment.rsplit_once('_')?;
        (0..self.spread_fragment_count()?).find(|remainder| remainder.to_string() == number)?;
        let found =
            self.fragment_named(table, fragment).or_else(|_| self.fragment_named(table, &format!("{prefix}_0")));
        let (named, _) = found.ok().filter(|(named, _)| named.spread_prefix() == prefix)?;
        Some(self.root_of(named)).filter(|root| self.is_unspread(root))
    }

    /// Returns the home group of each database: of the groups that receive new fragments, the one with most of its
    /// unspread tables. Databases without any are assigned round-robin.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no default group.
    pub fn home_groups(&self) -> Result<BTreeMap<DatabaseId, SiteId>> {
        let groups = self.groups_for_new_fragments()?;
        let home = |(position, database): (usize, DatabaseId)| {
            let in_turn = groups.iter().copied().cycle().skip(position).take(groups.len());
            Some((database, in_turn.min_by_key(|group| Reverse(self.count_tagged(Tag::Unspread(database, *group))))?))
        };
        Ok(self.databases.keys().copied().enumerate().filter_map(home).collect())
    }
}
