//! Where tables and their fragments are stored, and where new ones go.
//!
//! *Default groups*: the replica groups that store *default tables*, which were created without placement options.
//!
//! Each node has one default group, which it prefers to lead. A fragment of a default table has that group as its only
//! replica, so it gains and loses physical replicas when the group's members change.
//!
//! Invariant: while the default replication is `quorum`, a table without placement options is placed on default groups
//! or rejected. It never falls back to embedded sites.
//!
//! *Unspread tables*: default tables that have a single fragment, in the *home group* of their database. A transaction
//! on such tables involves only that group. To *spread* a table is to give it hash fragments in all default groups.
//!
//! Invariant: a table never spreads after a statement has chosen its layout.

use super::tags;
use crate::catalog::objects::tables::layout::can_mark_stale;
use crate::{
    CatalogCommand, ColumnId, DatabaseId, DefaultLayout, DefaultReplication, Error, ErrorKind, ForeignKey, Fragment,
    FragmentId, Fragmentation, GroupOptions, Locality, NamedObject, NewFragmentation, NewTable, NodeId, RelationId,
    RelationName, Replication, Result, SYSTEM_SCHEMA, Site, SiteEngine, SiteId, SpreadThreshold, Survival, Table, Tag,
    choose_name,
};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The rule that determines a row's fragment from its columns. Rows with equal locations are co-located.
#[derive(PartialEq)]
enum RowLocation {
    /// The table's only fragment.
    SingleFragment(RelationId),
    /// The fragment to which this relation's fragmentation maps the values of these columns.
    ByColumns(RelationId, Vec<ColumnId>),
    /// The fragment of the `parent` row whose `parent_column` equals this row's `column`.
    WithParentRow { parent: RelationId, parent_column: ColumnId, column: ColumnId },
}

queries! {
    /// Queries about the placement of tables and fragments.
    placement: Placement
}

impl<'a> Placement<'a> {
    /// Returns true if the table, or the root of its co-located tables, is a default table.
    pub fn is_default_table(self, table: &Table) -> bool {
        let root = self.catalog.tables.get(&table.id).map_or(table.id, |table| self.catalog.tables.root_of(table).id);
        self.catalog.allocations.get(&root).is_some_and(|allocation| allocation.on_default_groups)
    }

    /// Returns true if a regional table owns a sequence, so that each node takes ranges of its values.
    pub fn is_regional_sequence(self, sequence: &crate::Sequence) -> bool {
        let owner = sequence.owned_by.and_then(|(table, _)| self.catalog.tables.get(&table));
        !sequence.cycle && owner.is_some_and(|table| self.is_regional(table))
    }

    /// Returns true if a table's fragments were declared explicitly.
    pub fn has_declared_fragments(self, table: &Table) -> bool {
        let is_declared = |fragment: &Fragment| {
            matches!(self.catalog.names.get(&table.name.sibling(&fragment.name)), Some(NamedObject::Fragment(_)))
        };
        matches!(table.fragmentation, Fragmentation::List(_) | Fragmentation::Range(_))
            || table.fragments.iter().any(is_declared)
    }

    /// Returns true if `new` will be a default table: it has no placement options, or asks for exactly the default.
    pub fn places_on_default_groups(self, new: &NewTable) -> bool {
        let default_replicas = self.catalog.cluster_settings.default_replicas;
        let accepts_default = match new.replication {
            Replication::All => !new.has_explicit_replication && new.replicas == 1,
            // A quorum table has `replicas == 1` if the option is omitted.
            Replication::Quorum => {
                [1, default_replicas].contains(&new.replicas)
                    && self.catalog.sites.default_groups().count() >= default_replicas as usize
            }
            Replication::Leaderless(_) | Replication::Global => false,
        };
        self.catalog.cluster_settings.default_replication == DefaultReplication::Quorum
            && accepts_default
            && new.group.is_empty()
            && new.sites.is_empty()
            && !matches!(new.fragmentation, NewFragmentation::Replicated | NewFragmentation::Derived { .. })
            && !self.catalog.schemas.is_temporary(new.name.schema())
    }

    /// Returns true if each of `nodes` that needs a default group has one, with as many members as `nodes` allow.
    pub fn default_groups_are_complete(self, nodes: &[NodeId]) -> bool {
        let settings = &self.catalog.cluster_settings;
        let nodes: Vec<NodeId> = nodes.iter().copied().filter(|node| !settings.drained_nodes.contains(node)).collect();
        let size = nodes.len().min(settings.default_replicas as usize);
        let is_complete = |group: &Site| self.catalog.sites.storage_sites(group.id).len() >= size;
        settings.default_replication == DefaultReplication::None
            || nodes.iter().all(|node| self.catalog.sites.default_group_of(*node).is_some_and(is_complete))
    }

    /// Returns the default groups that receive new fragments, in the order of their nodes. The groups of drained and
    /// replaced nodes are used only if no other is left.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no default group.
    pub fn groups_for_new_fragments(self) -> Result<Vec<SiteId>> {
        self.groups_in(None)
    }

    /// Like [`Placement::groups_for_new_fragments`], for the groups of a locality if there is one.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no such group, and those of [`Placement::check_locality`].
    pub fn groups_in(self, locality: Option<&Locality>) -> Result<Vec<SiteId>> {
        let has_own_member = |group: &&Site| {
            let node = self.catalog.cluster_settings.staying_owner(group);
            node.is_some()
                && self
                    .catalog
                    .sites
                    .storage_sites(group.id)
                    .iter()
                    .any(|member| self.catalog.sites[member].node() == node)
        };
        let (preferred, others): (Vec<&Site>, Vec<&Site>) =
            self.catalog.sites.groups_of(locality).into_iter().partition(has_own_member);
        let mut groups = if preferred.is_empty() { others } else { preferred };
        if groups.is_empty() {
            locality.map_or(Ok(()), |own| self.check_locality(own))?;
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, "there is no default replica group")
                .detail("The coordinator of a cluster creates these groups while default_replication is 'quorum'.")
                .hint("Check atoll.cluster_settings and retry, or specify sites using WITH (sites = '…')."));
        }
        groups.sort_by_key(|group| group.default_for());
        Ok(groups.into_iter().map(|group| group.id).collect())
    }

    /// Returns the tables co-located with `table` that record a repartition or replica change, parents first.
    pub fn changing_tables(self, table: RelationId) -> Vec<Arc<Table>> {
        let mut tables = self.co_located_tables(table);
        tables.retain(|table| table.change_id().is_some());
        tables
    }

    /// Describes a table's layout in one line, without the bounds of its fragments.
    pub fn describe_layout(self, table: &Table) -> String {
        let by = |strategy: &str| {
            let key = table.fragmentation_positions().into_iter().map(|position| &*table.columns[position].name);
            format!(" {strategy} ({})", key.collect::<Vec<_>>().join(", "))
        };
        let scheme = match &table.fragmentation {
            Fragmentation::None => String::new(),
            Fragmentation::List(_) => by("by list"),
            Fragmentation::Range(_) => by("by range"),
            Fragmentation::Hash(_) => by("by hash"),
            Fragmentation::Regional(_) => by("by region"),
            Fragmentation::Nested { .. } => by("in subpartitions by"),
            Fragmentation::Derived { parent, .. } => by(&format!(
                "co-located with {} on",
                self.catalog.tables.get(parent).map_or("", |parent| parent.name.as_str())
            )),
        };
        let stored: Vec<_> =
            table.fragments.iter().map(|fragment| self.catalog.sites.storage_sites_of(fragment)).collect();
        let sites: BTreeSet<String> = stored.iter().flatten().map(|site| self.catalog.sites.name_of(*site)).collect();
        let is_on_groups =
            table.fragments.iter().flat_map(Fragment::all_replicas).all(|site| self.catalog.sites.is_group(site));
        let count = |count: usize, noun: &str| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        format!(
            "{}{scheme}, {} ({}), on {}",
            count(stored.len(), "fragment"),
            count(stored.iter().map(Vec::len).min().unwrap_or(0), "replica"),
            if is_on_groups && !table.is_global() { Replication::Quorum.name() } else { table.replication.name() },
            Vec::from_iter(sites).join(", ")
        )
    }

    /// Returns true if new default tables without layout options are unspread.
    pub(crate) fn starts_tables_together(self) -> bool {
        self.catalog.cluster_settings.default_layout == DefaultLayout::Together
    }

    /// Returns the size above which an unspread table spreads, unless its size is no cause.
    pub fn spread_size(self) -> Option<u64> {
        let nodes = self.groups_for_new_fragments().map_or(0, |groups| groups.len());
        self.catalog.cluster_settings.spread_size(nodes)
    }

    /// Like [`Placement::spread_size`], but a table that gains no space also spreads once its fragment is too large.
    pub fn max_unspread_size(self) -> Option<u64> {
        let settings = &self.catalog.cluster_settings;
        let fragment_size = settings.split_threshold.filter(|_| settings.spread_threshold == SpreadThreshold::Auto);
        self.spread_size().or(fragment_size)
    }

    /// Returns true if the large fragments of a table are split, together with those of its co-located tables. The
    /// table must have `auto_split`, a layout that Atoll has chosen, or shards in a region.
    pub fn splits_by_size(self, root: &'a Table) -> bool {
        if root.has_shards() {
            return self.is_regional(root) && self.check_may_have_shards(root).is_ok();
        }
        let is_managed = root.repartitioning.auto
            || root.region_column().is_some()
            || self.catalog.families().member(root).is_some();
        is_managed
            && root.fragmentation.has_halves()
            && !self.is_unspread(root)
            && self.check_may_be_split(root).is_ok()
    }

    /// Returns true for an unspread table, even while it is spreading.
    pub fn is_unspread(self, table: &Table) -> bool {
        self.unspread_group(table).is_some()
    }

    /// Returns the group that stores a table, if the table is unspread.
    pub fn unspread_group(self, table: &Table) -> Option<SiteId> {
        tags::site_before_spreading(self.catalog, table).filter(|site| self.catalog.sites.is_default_group(*site))
    }

    /// Returns true for an unspread table whose indexes and co-located tables allow a layout change.
    pub fn can_spread(self, table: &Table) -> bool {
        self.is_unspread(table)
            && self.check_may_be_split(table).is_ok()
            && self.co_located_tables(table.id).iter().all(|own| !own.has_unfinished_parts())
    }

    /// Returns the unspread table that [`Placement::fragment_named`] would find if all tables were spread.
    pub fn unspread_table_of(self, table: Option<&RelationName>, fragment: &str) -> Option<&'a Arc<Table>> {
        let (prefix, number) = fragment.rsplit_once('_')?;
        (0..self.catalog.sites.spread_fragment_count()?).find(|remainder| remainder.to_string() == number)?;
        let found =
            self.fragment_named(table, fragment).or_else(|_| self.fragment_named(table, &format!("{prefix}_0")));
        let (named, _) = found.ok().filter(|(named, _)| named.spread_prefix() == prefix)?;
        Some(self.catalog.tables.root_of(named)).filter(|root| self.is_unspread(root))
    }

    /// Returns the home group of each database: of the groups that receive new fragments, the one with most of its
    /// unspread tables. Databases without any are assigned round-robin. A database has one in each locality.
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no default group.
    pub fn home_groups(self, locality: Option<&Locality>) -> Result<BTreeMap<DatabaseId, SiteId>> {
        let groups = self.groups_in(locality)?;
        let home = |(position, database): (usize, DatabaseId)| {
            let in_turn = groups.iter().copied().cycle().skip(position).take(groups.len());
            Some((
                database,
                in_turn.min_by_key(|group| Reverse(self.catalog.tags().count(Tag::Unspread(database, *group))))?,
            ))
        };
        Ok(self.catalog.databases.keys().copied().enumerate().filter_map(home).collect())
    }

    /// Returns one of the [`Placement::home_groups`].
    ///
    /// # Errors
    /// `NotInPrerequisiteState` if there is no such group.
    pub fn home_group(self, database: DatabaseId, locality: Option<&Locality>) -> Result<SiteId> {
        match self.home_groups(locality)?.get(&database) {
            Some(home) => Ok(*home),
            None => Ok(self.groups_in(locality)?[0]),
        }
    }

    /// Returns the tables identified by [`Placement::co_located`], with each parent before its children.
    pub fn co_located_tables(self, table: RelationId) -> Vec<Arc<Table>> {
        self.co_located(table).iter().filter_map(|id| self.catalog.tables.get(id)).cloned().collect()
    }

    /// Returns the tables that are co-located with `table`, including itself. The root, from which the others are
    /// derived, comes first.
    pub fn co_located(self, table: RelationId) -> Vec<RelationId> {
        let mut root = table;
        while let Some(Fragmentation::Derived { parent, .. }) = self.catalog.tables.get(&root).map(|t| &t.fragmentation)
        {
            root = *parent;
        }
        let mut group = vec![root];
        let mut next = 0;
        while let Some(parent) = group.get(next).copied() {
            group.extend(self.catalog.tags().derived_from(parent).iter().map(|t| t.id));
            next += 1;
        }
        group
    }

    /// Looks up a declared or implicit fragment by name and returns its table and position. A table with a single
    /// fragment can be given by its own name.
    ///
    /// # Errors
    /// `UndefinedTable` if there is no such fragment. `InvalidParameterValue` if several tables have a fragment with
    /// this name.
    pub fn fragment_named(self, table: Option<&RelationName>, fragment: &str) -> Result<(&'a Arc<Table>, usize)> {
        if table.is_none()
            && let Some(matches) = self.catalog.fragment(RelationName::public(fragment))
        {
            return Ok(matches);
        }
        let is_candidate = |t: &Arc<Table>| table.is_none_or(|name| t.name == *name);
        let position_in = |t: &Table| t.fragments.iter().position(|f| f.name == fragment);
        let mut matches =
            self.catalog.tables.values().filter(|t| is_candidate(t)).filter_map(|t| Some((t, position_in(t)?)));
        match (matches.next(), matches.next()) {
            (Some(only), None) => Ok(only),
            (Some((one, _)), Some((other, _))) => Err(Error::new(
                ErrorKind::InvalidParameterValue,
                format!("tables \"{}\" and \"{}\" both have a fragment \"{fragment}\"", one.name, other.name),
            )
            .hint("Specify the table with FRAGMENT f OF t.")),
            (None, _) => {
                match self
                    .catalog
                    .tables
                    .values()
                    .find(|t| is_candidate(t) && t.name.as_str() == fragment && t.fragments.len() == 1)
                {
                    Some(unfragmented) => Ok((unfragmented, 0)),
                    None => {
                        Err(Error::new(ErrorKind::UndefinedTable, format!("fragment \"{fragment}\" does not exist"))
                            .hint("Use SELECT table_name, name FROM atoll.fragments to list the fragments."))
                    }
                }
            }
        }
    }

    /// Looks up a fragment by ID and returns its table and its position in that table.
    pub fn fragment_by_id(self, fragment: FragmentId) -> Option<(&'a Arc<Table>, usize)> {
        self.catalog
            .tags()
            .tables(Tag::Fragment(fragment))
            .find_map(|table| Some((table, table.fragment_position(fragment)?)))
    }

    /// Like [`Placement::fragment_by_id`], for its OID in `pg_class`.
    pub fn fragment_by_oid(self, oid: u32) -> Option<(&'a Arc<Table>, usize)> {
        let mut tables = self.catalog.tags().tables(Tag::Fragment(FragmentId(oid)));
        tables.find_map(|table| Some((table, table.fragments.iter().position(|own| own.oid() == oid)?)))
    }

    /// Returns the fragments that have no up-to-date replica.
    pub fn lost_fragments(self) -> impl Iterator<Item = (&'a Arc<Table>, &'a Fragment)> {
        self.catalog
            .tags()
            .tables(Tag::Lost)
            .flat_map(|table| table.fragments.iter().filter(|f| f.lost).map(move |f| (table, f)))
    }

    /// Checks that a table and the tables co-located with it can be repartitioned.
    ///
    /// # Errors
    /// `NotSupported` if one of them is a topic or a system table.
    pub fn check_may_be_split(self, root: &Table) -> Result<()> {
        self.check_may_get_fragments(root)?;
        if let Some(member) = root.partition_members.first() {
            return Err(Error::unsupported(format!("cannot repartition \"{}\"", root.name))
                .detail(format!("\"{}\" applies only to its fragment \"{}\".", member.name, member.fragment)));
        }
        if root.has_subpartitions() {
            let detail = if root.has_shards() {
                "One of its partitions has several fragments."
            } else {
                "It has subpartitions."
            };
            return Err(Error::unsupported(format!("cannot repartition \"{}\"", root.name)).detail(detail));
        }
        if let Some(fragment) = self.catalog.triggers.of(root.id).iter().find_map(|trigger| trigger.fragment()) {
            return Err(Error::unsupported(format!("cannot repartition \"{}\"", root.name))
                .detail(format!("Its fragment \"{fragment}\" has triggers.")));
        }
        Ok(())
    }

    /// Checks that the partitions of a table can spread to shards, and that those can be split. The partitions keep
    /// their names, and thus their indexes and triggers.
    ///
    /// # Errors
    /// `NotSupported`, with the reason.
    pub fn check_may_have_shards(self, root: &Table) -> Result<()> {
        self.check_may_get_fragments(root)?;
        let is_direct = |child: &Arc<Table>| matches!(child.fragmentation, Fragmentation::Derived { direct: true, .. });
        let obstacles = [
            (root.leaderless().is_some(), "It is leaderless."),
            (root.fragments.are_salted(), "It has a salted key."),
            (root.repartitioning.auto, "It has the option auto_split."),
            (
                self.catalog.tags().derived_from(root.id).iter().any(is_direct),
                "Another table is co-located with it by its partition key.",
            ),
        ];
        let Some((_, reason)) = obstacles.into_iter().find(|(applies, _)| *applies) else { return Ok(()) };
        Err(Error::unsupported(format!("cannot spread a partition of table \"{}\"", root.name)).detail(reason))
    }

    fn check_may_get_fragments(self, root: &Table) -> Result<()> {
        if self.catalog.is_standby() && self.has_declared_fragments(root) {
            return Err(Error::unsupported(format!("cannot repartition \"{}\"", root.name))
                .detail("A standby has the partitions of its primary."));
        }
        let is_special = |t: &Arc<Table>| {
            self.catalog.topics.contains_key(&t.id) || (t.name.starts_with(SYSTEM_SCHEMA) && !t.is_entry_table())
        };
        match self.co_located_tables(root.id).into_iter().find(is_special) {
            Some(table) => Err(Error::unsupported(format!("cannot repartition \"{}\"", table.name))
                .detail("Topics and system tables keep the fragments that they were created with.")),
            None => Ok(()),
        }
    }

    /// Looks up a site that can store tables by name.
    ///
    /// # Errors
    /// `UndefinedObject` if the site does not exist. `WrongObjectType` if it is a service.
    pub fn site_named(self, name: &str) -> Result<SiteId> {
        self.catalog.sites.named(name).map(|s| s.id).ok_or_else(|| {
            if let Some(content) = self.catalog.services.named(name).and_then(|site| site.engine.service_content()) {
                return Error::new(ErrorKind::WrongObjectType, format!("site \"{name}\" stores {content}, not tables"));
            }
            Error::new(ErrorKind::UndefinedObject, format!("site \"{name}\" does not exist"))
                .hint("Create it with CREATE SITE.")
        })
    }

    /// Looks up several sites, with the errors of [`Self::site_named`].
    pub fn sites_named(self, names: &[String]) -> Result<Vec<SiteId>> {
        names.iter().map(|name| self.site_named(name)).collect()
    }

    /// Returns true if a child row and the parent row that it references are always in corresponding fragments. Such
    /// fragments have the same position in their tables and are on the same sites.
    ///
    /// This holds under any write, as long as the tables' fragmentation is unchanged. Other foreign keys are enforced
    /// too, but checking them may involve more fragments.
    pub fn is_foreign_key_co_located(self, child: &Table, parent: &Table, key: &ForeignKey) -> bool {
        if key.options.compared.is_some() {
            return false;
        }
        let paired =
            |c: ColumnId, p: ColumnId| key.columns.iter().zip(&key.parent_columns).any(|(a, b)| (*a, *b) == (c, p));
        let child_location = self.location(child);
        let parent_location = self.location(parent);
        if let RowLocation::WithParentRow { parent: parent_id, parent_column, column } = child_location
            && parent_id == parent.id
            && paired(column, parent_column)
        {
            return true;
        }
        if let RowLocation::WithParentRow { parent: parent_id, parent_column, column } = parent_location
            && parent_id == child.id
            && paired(parent_column, column)
        {
            return true;
        }
        match (child_location, parent_location) {
            (RowLocation::ByColumns(a, cs), RowLocation::ByColumns(b, ps)) => {
                // The rows of a salted key are spread over several fragments by each table's own primary key, so a
                // child row and its parent row may be in different fragments.
                a == b
                    && !child.fragments.are_salted()
                    && cs.len() == ps.len()
                    && cs.iter().zip(&ps).all(|(c, p)| paired(*c, *p))
            }
            (
                RowLocation::WithParentRow { parent: a, parent_column: x, column: c },
                RowLocation::WithParentRow { parent: b, parent_column: y, column: p },
            ) => a == b && x == y && paired(c, p),
            (RowLocation::SingleFragment(a), RowLocation::SingleFragment(b)) => a == b,
            _ => false,
        }
    }

    /// Returns the rule that determines which fragment stores a row of `table`.
    fn location(self, table: &Table) -> RowLocation {
        match &table.fragmentation {
            Fragmentation::None => RowLocation::SingleFragment(table.id),
            Fragmentation::List(c) => RowLocation::ByColumns(table.id, vec![*c]),
            Fragmentation::Range(cs)
            | Fragmentation::Hash(cs)
            | Fragmentation::Regional(cs)
            | Fragmentation::Nested { columns: cs, .. } => RowLocation::ByColumns(table.id, cs.clone()),
            Fragmentation::Derived { parent, column, parent_column, direct: false } => {
                RowLocation::WithParentRow { parent: *parent, parent_column: *parent_column, column: *column }
            }
            // The table is directly derived: the parent's fragmentation rule applies to this column's value. Follow the
            // chain of parents up to the table that defines the rule.
            Fragmentation::Derived { parent, column, .. } => {
                match self.catalog.tables.get(parent).map(|p| self.location(p)) {
                    Some(RowLocation::ByColumns(root, _)) => RowLocation::ByColumns(root, vec![*column]),
                    _ => RowLocation::SingleFragment(*parent),
                }
            }
        }
    }

    /// Returns the command that creates a node's default group.
    pub fn create_default_group(self, node: NodeId, members: &[SiteId]) -> CatalogCommand {
        self.create_group_in(None, node, members)
    }

    /// Returns the command that creates a node's group in a locality, or else its ordinary default group.
    pub fn create_group_in(self, locality: Option<&Locality>, node: NodeId, members: &[SiteId]) -> CatalogCommand {
        let names: Vec<String> = members.iter().map(|member| self.catalog.sites.name_of(*member)).collect();
        let mut options = BTreeMap::from([
            (GroupOptions::MEMBERS.to_owned(), GroupOptions::format_members(names.iter().map(String::as_str))),
            (GroupOptions::DEFAULT_FOR.to_owned(), node.to_string()),
        ]);
        if let Some(Locality { region, survive }) = locality {
            options.insert(GroupOptions::REGION.to_owned(), region.clone());
            options.insert(GroupOptions::SURVIVE.to_owned(), survive.name().to_owned());
        }
        let is_taken =
            |name: &str| self.catalog.sites.named(name).is_some() || self.catalog.services.named(name).is_some();
        let plain_name = match locality {
            None => format!("default_{node}"),
            Some(Locality { region, survive: Survival::Zone }) => {
                format!("{region:.40}_group_{node}").replace('-', "_")
            }
            Some(Locality { region, survive: Survival::Region }) => {
                format!("{region:.40}_wide_{node}").replace('-', "_")
            }
        };
        let name = if is_taken(&plain_name) { choose_name(&plain_name, "", "group", is_taken) } else { plain_name };
        CatalogCommand::CreateSite { name, engine: SiteEngine::Quorum, options }
    }

    /// Returns true if [`CatalogCommand::MarkSiteStale`] would mark a replica on
    /// `site` stale. `lost` means that the site has failed permanently.
    pub fn can_mark_site_stale(self, site: SiteId, lost: bool) -> bool {
        self.catalog.tables.values().any(|t| t.fragments.iter().any(|f| can_mark_stale(t, f, site, lost)))
    }
}
