//! Creates and drops the entry tables of global indexes.
//!
//! No command names an entry table. Each command drops those that it invalidates, and
//! [`Catalog::with_global_indexes`] then creates those that the changed tables need.
//!
//! Invariant: an entry table lasts only while its table's rows change through writes, and while its columns suffice to
//! locate those rows.

use crate::catalog::apply::remove;
use crate::catalog::objects::limits;
use crate::catalog::objects::tables::global_index::{ENTRY_TABLE_PREFIX, global_parameter};
use crate::{
    Allocation, Catalog, CatalogCommand, Column, ColumnId, Error, Fragment, FragmentBounds, FragmentId, Fragmentation,
    GlobalIndex, GlobalIndexState, IndexId, NamedObject, RelationId, RelationName, Result, SYSTEM_SCHEMA, SiteId,
    Table, TableChange, Tag,
};
use std::sync::Arc;

/// The columns of an entry table.
struct Shape {
    columns: Vec<Column>,
    located: Vec<ColumnId>,
    key: Vec<ColumnId>,
}

impl Shape {
    /// Returns `None` if an index cannot be global, or would gain nothing by it.
    fn of(table: &Table, index: Option<IndexId>) -> Option<Shape> {
        let located = table.located_columns(index)?.to_vec();
        let placing = table.fragmentation.columns();
        if placing.iter().all(|column| located.contains(column)) {
            return None;
        }
        let mut key = located.clone();
        if !is_unique(table, index) {
            key.extend(table.key.iter().filter(|column| !located.contains(column)));
        }
        let is_stored = |id: &ColumnId| located.contains(id) || table.key.contains(id) || placing.contains(id);
        let stored_form = |column: &Column| Column {
            not_null: key.contains(&column.id),
            widened_from: column.widened_from.clone(),
            ..Column::new(column.id, &column.name, column.ty.clone())
        };
        let columns = table.columns.iter().filter(|column| is_stored(&column.id)).map(stored_form).collect();
        Some(Shape { columns, located, key })
    }

    /// Returns true if an entry table has this shape, apart from the names of its columns. A widening rewrites the
    /// entries of the rows whose keys it changes, so it requires that the entries are complete.
    fn fits(&self, entries: &Table, is_complete: bool) -> bool {
        let is_kept = |(own, stored): (&Column, &Column)| {
            (own.id, &own.ty, &own.widened_from) == (stored.id, &stored.ty, &stored.widened_from)
                || (is_complete && own.is_widened_version_of(stored))
        };
        self.columns.len() == entries.columns.len()
            && self.columns.iter().zip(&entries.columns).all(is_kept)
            && entries.key == self.key
            && entries.fragmentation.columns() == self.located
    }
}

fn is_unique(table: &Table, index: Option<IndexId>) -> bool {
    index.is_none_or(|id| table.index(id).is_some_and(|index| index.unique))
}

/// Returns true for a user's default table with several fragments, all of which are in ordinary default groups.
/// An entry would take a value of a regional table out of its region.
fn is_eligible(catalog: &Catalog, table: &Table) -> bool {
    table.fragments.len() > 1
        && catalog.placement().is_default_table(table)
        && !catalog.placement().is_regional(table)
        && table.fragments.iter().flat_map(Fragment::all_replicas).all(|site| catalog.sites.is_default_group(site))
        && table.name.system_name().is_none()
        && !catalog.schemas.is_temporary(table.name.schema())
        && !catalog.topics.contains_key(&table.id)
}

/// Returns the user's choice for an index. A primary key stores no parameters, so only the command can have it.
fn choice(table: &Table, index: Option<IndexId>, command: &CatalogCommand) -> Option<bool> {
    if let Some(id) = index {
        return table.index(id)?.global_parameter();
    }
    let CatalogCommand::AlterTable { change: TableChange::SetIndexParameters { index, parameters }, .. } = command
    else {
        return None;
    };
    global_parameter(parameters).filter(|_| table.primary_key.as_ref() == Some(index))
}

/// Drops the entry tables that a command has invalidated, and updates the columns of the others.
pub(crate) fn reconcile(catalog: &mut Catalog, before: &Catalog, command: &CatalogCommand) {
    let changed = before.tables.updated_since(&catalog.tables).map(|(_, table)| table);
    let changed: Vec<Arc<Table>> = changed.filter(|table| !table.global_indexes.is_empty()).cloned().collect();
    for old in changed {
        let new = catalog.tables.get(&old.id).cloned();
        let new = new.filter(|new| is_eligible(catalog, new) && keeps_rows(before, &old, new));
        for global in &old.global_indexes {
            let shape = new
                .as_ref()
                .filter(|new| new.global_indexes.contains(global) && choice(new, global.index, command) != Some(false))
                .and_then(|new| Shape::of(new, global.index));
            let is_complete = catalog.global_indexes().is_complete(global);
            match shape.zip(catalog.tables.get(&global.entries).cloned()) {
                Some((shape, entries)) if shape.fits(&entries, is_complete) => {
                    update_columns(catalog, &entries, shape.columns)
                }
                _ => drop_global_index(catalog, old.id, global),
            }
        }
    }
}

/// Returns false if a table has lost or gained rows together with a fragment.
fn keeps_rows(before: &Catalog, old: &Table, new: &Table) -> bool {
    if old.repartitioning.generation != new.repartitioning.generation || old.fragments == new.fragments {
        return true;
    }
    let owner = |fragment: &Fragment| before.placement().fragment_by_id(fragment.id).map(|(owner, _)| owner.id);
    old.fragments.iter().all(|fragment| new.fragment_position(fragment.id).is_some())
        && new.fragments.iter().all(|fragment| owner(fragment).is_none_or(|owner| owner == old.id))
}

/// Keeps the widths of the columns current, and their names, which the error for a duplicate shows.
fn update_columns(catalog: &mut Catalog, entries: &Table, columns: Vec<Column>) {
    if entries.columns != columns {
        catalog.tables.insert(entries.id, Arc::new(Table { columns, ..entries.clone() }));
    }
}

pub(crate) fn drop_global_index(catalog: &mut Catalog, table: RelationId, global: &GlobalIndex) {
    if let Some(table) = catalog.tables.get_mut(&table) {
        Arc::make_mut(table).global_indexes.retain(|other| other != global);
    }
    if let Some(entries) = catalog.tables.get(&global.entries).cloned() {
        remove::remove_table_entries(catalog, &entries);
    }
    catalog.global_index_states.remove(&global.entries);
}

/// Keeps entry tables in the default groups. Other sites need not lock a missing key, and may lose writes by themselves.
pub(crate) fn check_placement(catalog: &Catalog, before: &Catalog) -> Result<()> {
    for (id, new) in catalog.tables.updated_since(&before.tables).filter(|(_, table)| table.is_entry_table()) {
        let was_used = |site: SiteId| before.tags().ids(Tag::StoredAt(site)).contains(id);
        let mut sites = new.fragments.iter().chain(new.target_fragments()).flat_map(Fragment::all_replicas);
        let is_ordinary =
            |site: SiteId| catalog.sites.is_default_group(site) && catalog.sites.region_of(site).is_none();
        if let Some(site) = sites.find(|site| !is_ordinary(*site) && !was_used(*site)) {
            let message = format!("cannot store table \"{}\" on site \"{}\"", new.name, catalog.sites.name_of(site));
            return Err(Error::unsupported(message).detail("The entries of a global index stay in the default groups."));
        }
    }
    Ok(())
}

/// Drops all entry tables, because a backup has none of their rows.
pub(crate) fn drop_all(catalog: &mut Catalog) {
    for entries in catalog.global_indexes().all() {
        let global = GlobalIndex { index: entries.index, entries: entries.stored.id };
        drop_global_index(catalog, entries.indexed.id, &global);
    }
}

/// Makes an index global, if it can be. Its table must have no rows, so that the entries are complete.
pub(crate) fn create_for_empty_table(catalog: &mut Catalog, table: &Table, index: Option<IndexId>) -> Result<()> {
    Shape::of(table, index).map_or(Ok(()), |shape| create_global_index(catalog, table, index, shape, true))
}

pub(super) fn set_state(catalog: &mut Catalog, entries: RelationId, state: GlobalIndexState) -> Result<()> {
    let own = catalog.global_index_states.get_mut(&entries).filter(|own| own.table == state.table);
    *own.ok_or_else(|| Error::internal(format!("table {entries} stores no global index")))? = state;
    Ok(())
}

impl Catalog {
    /// Returns true if an index is local, and a global one would let its lookups skip fragments. `None` stands for the
    /// primary key.
    pub fn lacks_global_index(&self, table: &Table, index: Option<IndexId>) -> bool {
        table.global_index(index).is_none() && is_eligible(self, table) && Shape::of(table, index).is_some()
    }

    /// Returns this catalog, which `command` has made of `base`, with the global indexes that the changed tables need.
    ///
    /// A new entry table is complete if its table has no rows, or if the command builds the index. In the latter case,
    /// the caller must write the entries before it commits.
    ///
    /// # Errors
    /// `ProgramLimit` if there are too many tables.
    pub fn with_global_indexes(mut self, base: &Catalog, command: &CatalogCommand) -> Result<Self> {
        // The copy of a table has exactly the global indexes of its original.
        if matches!(command, CatalogCommand::CopyDatabase { .. }) {
            return Ok(self);
        }
        let changed = self.tables.updated_since(&base.tables).map(|(_, table)| table);
        let changed: Vec<Arc<Table>> = changed.filter(|table| is_eligible(&self, table)).cloned().collect();
        for table in &changed {
            // A restored table has the ID of its staging table.
            let old = base.tables.get(&table.id).filter(|_| !matches!(command, CatalogCommand::Restore(..)));
            let change = ChangedTable { base, command, old: old.map(|old| &**old), new: table };
            let may_choose = !has_declared_partitions(&self, table);
            for index in std::iter::once(None).chain(table.indexes.iter().map(|index| Some(index.id))) {
                if table.global_index(index).is_none()
                    && change.wants(index, may_choose)
                    && let Some(shape) = Shape::of(table, index)
                {
                    let is_complete = change.leaves_no_rows() || change.builds(index);
                    create_global_index(&mut self, table, index, shape, is_complete)?;
                    self.format = self.written_format();
                }
            }
        }
        Ok(self)
    }
}

/// Partitions come and go as a whole, which would each time invalidate an entry table.
fn has_declared_partitions(catalog: &Catalog, table: &Table) -> bool {
    table.fragments.first().is_some_and(|first| catalog.fragment(table.name.sibling(&first.name)).is_some())
}

/// A table before and after a command.
struct ChangedTable<'a> {
    base: &'a Catalog,
    command: &'a CatalogCommand,
    old: Option<&'a Table>,
    new: &'a Table,
}

impl ChangedTable<'_> {
    /// Returns true if an index should be global. With `may_choose`, so should a unique one that is new, or whose table
    /// has just been sharded.
    fn wants(&self, index: Option<IndexId>, may_choose: bool) -> bool {
        if let Some(choice) = choice(self.new, index, self.command) {
            return choice;
        }
        let is_chosen = may_choose && is_unique(self.new, index);
        let Some(old) = self.old else { return is_chosen };
        let Some(earlier) = self.earlier_index(old, index) else { return is_chosen };
        let has_new_layout =
            old.target_layout().is_some() && old.repartitioning.generation != self.new.repartitioning.generation;
        old.global_index(earlier).is_some() || (is_chosen && (old.fragments.len() == 1 || has_new_layout))
    }

    /// Returns the valid index that an index was before the command. A rebuild of the table keeps only its name.
    fn earlier_index(&self, old: &Table, index: Option<IndexId>) -> Option<Option<IndexId>> {
        let Some(index) = index.and_then(|id| self.new.index(id)) else {
            return old.primary_key.as_ref().map(|_| None);
        };
        let same_id = old.valid_indexes().find(|earlier| earlier.id == index.id);
        let earlier = same_id.or_else(|| old.valid_indexes().find(|earlier| earlier.name == index.name))?;
        Some(Some(earlier.id))
    }

    fn leaves_no_rows(&self) -> bool {
        use CatalogCommand::{CreateMaterialized, CreateTable, Follow, Refresh, Truncate};
        matches!(
            self.command,
            CreateTable(_) | CreateMaterialized { .. } | Truncate { .. } | Refresh { .. } | Follow(_)
        ) && self.new.fragments.iter().all(|fragment| self.base.placement().fragment_by_id(fragment.id).is_none())
    }

    fn builds(&self, index: Option<IndexId>) -> bool {
        matches!(self.command, CatalogCommand::CreateIndex { .. })
            && self.old.zip(index).is_some_and(|(old, id)| old.index(id).is_none())
    }
}

/// Adds an entry table that has as many fragments as `table`, in the same groups.
fn create_global_index(
    catalog: &mut Catalog,
    table: &Table,
    index: Option<IndexId>,
    shape: Shape,
    is_complete: bool,
) -> Result<()> {
    limits::check("tables", catalog.tables.len(), limits::MAX_RELATIONS)?;
    // A misnamed part of a table may have one of the names.
    let (id, name, key_name) = loop {
        let id = RelationId(catalog.fresh_id()?);
        let name = RelationName::public(&format!("{SYSTEM_SCHEMA}{ENTRY_TABLE_PREFIX}{id}"));
        let key_name = format!("{name}_key");
        if !catalog.names.contains_key(&name) && !catalog.names.contains_key(&name.sibling(&key_name)) {
            break (id, name, key_name);
        }
    };
    let mut entries = Table {
        key: shape.key,
        primary_key: Some(key_name.clone()),
        fragmentation: Fragmentation::Hash(shape.located),
        replication: table.replication.clone(),
        ..Table::new(id, name.clone(), shape.columns)
    };
    // The cast cannot overflow, because there are at most `limits::MAX_FRAGMENTS` fragments.
    let modulus = table.fragments.len() as u32;
    for (fragment, remainder) in table.fragments.iter().zip(0..) {
        let fragment_id = FragmentId(catalog.fresh_id()?);
        let bounds = FragmentBounds::Hash { modulus, remainder };
        let groups = Vec::from_iter(fragment.replicas.first().copied());
        let fragment_name = format!("{name}_{remainder}");
        entries.fragments.push(Fragment::serving(fragment_id, fragment_name, bounds, groups));
    }
    catalog.names.insert(name.sibling(&key_name), NamedObject::Index(id));
    catalog.names.insert(name, NamedObject::Table(id));
    catalog.tables.insert(id, Arc::new(entries));
    catalog.allocations.insert(id, Allocation::DEFAULT_GROUPS);
    catalog.global_index_states.insert(id, GlobalIndexState { table: table.id, generation: 0, is_complete });
    if let Some(table) = catalog.tables.get_mut(&table.id) {
        Arc::make_mut(table).global_indexes.push(GlobalIndex { index, entries: id });
    }
    Ok(())
}
