//! Plans the [rekey](atoll_model::Rekey) of a statement: the origin of each value of the new rows, and the indexes that
//! the old rows need first.
//!
//! The copy only selects values. An index of the table therefore enforces each unique key of the result, and computes
//! the hidden columns of each of its indexes.

use super::preparation::mentions;
use crate::ddl::{self, Binder};
use atoll_model::{
    Catalog, CatalogCommand, Column, ColumnId, ColumnSource, Fragmentation, Index, IndexDefinition, IndexId, NewIndex,
    RekeyStep, RelationId, Result, Table, TableChange, Value,
};
use atoll_query::schema::Definitions;
use std::sync::Arc;

/// What a statement needs for its rekey, apart from shadow columns and their indexes.
pub(super) struct RekeyPlan {
    /// The final names of the shadow columns.
    shadows: Vec<String>,
    /// The values of the other new columns.
    constants: Vec<(ColumnId, Value)>,
    /// The indexes to build on the visible columns.
    pub(super) indexes: Vec<NewIndex>,
}

impl RekeyPlan {
    /// Returns `None` if the rows of `table` cannot be copied to `result`. `catalogs` has the states between the two.
    pub(super) fn new(table: &Table, result: &Table, catalogs: &[Catalog], shadows: Vec<String>) -> Option<Self> {
        let mut constants = vec![];
        for column in result.columns.iter().filter(|column| !column.hidden && !shadows.contains(&column.name)) {
            if table.position(column.id).is_some() {
                continue;
            }
            // A later rewrite resets this value.
            let mut versions = catalogs.iter().filter_map(|catalog| catalog.tables().get(&table.id));
            let value = versions.find_map(|own| own.position(column.id).map(|at| own.columns[at].missing.clone()))?;
            if column.not_null && value.is_null() {
                return None;
            }
            constants.push((column.id, value));
        }
        // Only the writer of such a row can look up its parent.
        let follows_parent = matches!(result.fragmentation, Fragmentation::Derived { direct: false, .. });
        let placing = result.column_names(result.fragmentation.columns());
        if follows_parent && placing.iter().any(|name| shadows.iter().any(|own| own == name)) {
            return None;
        }
        Some(RekeyPlan { shadows, constants, indexes: vec![] })
    }

    /// Returns true if an index of `result` needs a shadow column.
    pub(super) fn reads_shadow(&self, result: &Table, index: &Index) -> bool {
        self.shadows.iter().any(|name| reads(result, index, name))
    }

    /// Adds the [required indexes](required_indexes) that `table` lacks, unless they need a shadow column.
    pub(super) fn with_indexes(mut self, table: &Table, result: &Table, converted: &[ColumnId]) -> Option<Self> {
        for index in required_indexes(table, result, converted) {
            if self.reads_shadow(result, &index) {
                continue;
            }
            let mut is_widened = false;
            for column in result.columns.iter().filter(|own| !own.hidden && reads(result, &index, &own.name)) {
                is_widened |= table.columns[table.position(column.id)?].ty != column.ty;
            }
            if find_index(table, table, result, &index).is_some() {
                continue;
            }
            // An expression can have another result for the wider type.
            if is_widened && !index.hidden.is_empty() {
                return None;
            }
            let definition = IndexDefinition { primary: false, ..result.new_index(&index).declared() };
            self.indexes.push(NewIndex::declare(Some(index.name.clone()), definition, false));
        }
        Some(self)
    }

    /// Returns the origins of the columns of `result` in a table whose hidden indexes are complete.
    fn sources(&self, catalog: &Catalog, table: &Table, result: &Table) -> Option<Vec<ColumnSource>> {
        let future = catalog.with_visible_shadows(table.id);
        let future = future.tables().get(&table.id)?;
        let mut sources = Vec::with_capacity(result.columns.len());
        for column in &result.columns {
            if let Some((_, value)) = self.constants.iter().find(|(id, _)| *id == column.id) {
                sources.push(ColumnSource::Constant(value.clone()));
                continue;
            }
            let content = |index: &Index| index.hidden.iter().find(|(id, _)| *id == column.id).map(|(_, own)| *own);
            let id = match result.indexes.iter().find_map(|index| Some((index, content(index)?))) {
                Some((index, content)) => {
                    let version: &Table = if self.reads_shadow(result, index) { future } else { table };
                    find_index(table, version, result, index)?.hidden_column(content)?
                }
                None if self.shadows.contains(&column.name) => visible_column(future, &column.name)?.id,
                None if result.has_hidden_key() && result.key == [column.id] => *table.key.first()?,
                None => column.id,
            };
            table.position(id)?;
            sources.push(ColumnSource::Column(id));
        }
        Some(sources)
    }

    /// Returns the step that creates the targets of a table. `result` is the catalog after the statement.
    ///
    /// # Errors
    /// Those of the catalog.
    pub(super) fn first_step(
        &self,
        binder: &Binder<'_>,
        id: RelationId,
        mut result: Catalog,
    ) -> Result<Option<RekeyStep>> {
        let definitions = Arc::new(Definitions::new(Arc::new(result.clone())));
        let later = Binder { catalog: definitions.catalog(), definitions: &definitions, ..*binder };
        let (Some(table), Some(altered)) = (binder.catalog.tables().get(&id), later.catalog.tables().get(&id)) else {
            return Ok(None);
        };
        for name in altered.index_names() {
            if let Some(order) = ddl::missing_order(&later, altered, name) {
                let change = TableChange::SetCollatedOrder { order, concurrently: false };
                result = result.apply(&CatalogCommand::AlterTable { table: altered.name.clone(), change })?;
            }
        }
        let Some(ordered) = result.tables().get(&id) else { return Ok(None) };
        let sources = self.sources(binder.catalog, table, ordered);
        Ok(sources.map(|sources| RekeyStep::Begin { result: Box::new(Table::clone(ordered)), sources }))
    }

    /// Returns true if the targets of a table are those for the catalog `result`.
    pub(super) fn is_served_by(&self, catalog: &Catalog, table: &Table, result: &Catalog) -> bool {
        let (Some(rekey), Some(altered)) = (table.rekey(), result.tables().get(&table.id)) else { return false };
        rekey.fits(altered) && self.sources(catalog, table, altered).is_some_and(|own| own == rekey.sources)
    }
}

/// Returns the indexes of `result` that need a counterpart in `table`. They include one for a new primary key.
/// `converted` has the columns of `result` that get new values.
pub(super) fn required_indexes(table: &Table, result: &Table, converted: &[ColumnId]) -> Vec<Index> {
    let is_required = |index: &&Index| {
        let declared = index.declared();
        index.collated.is_none()
            && (index.unique || !index.hidden.is_empty() || declared.is_declared_unique() || declared.is_exclusion())
    };
    let mut required: Vec<Index> = result.indexes.iter().filter(is_required).cloned().collect();
    let contains_old_key = table.key.iter().all(|id| result.key.contains(id) && !converted.contains(id));
    // An index with the key's name compares the values less strictly than storage does, and so suffices.
    if let Some(name) = &result.primary_key
        && !contains_old_key
        && required.iter().all(|index| index.name != *name)
    {
        required.push(Index { unique: true, ..Index::new(IndexId(0), name.as_str(), result.key.clone()) });
    }
    required
}

/// Returns a complete index that has the same constraint and the same hidden values as an index of `result`. `version`
/// is `table`, with or without visible shadow columns.
fn find_index<'t>(table: &Table, version: &'t Table, result: &Table, index: &Index) -> Option<&'t Index> {
    let declaration = |table: &Table, index: &Index| IndexDefinition {
        primary: false,
        options: vec![],
        ..table.new_index(index).declared()
    };
    let wanted = declaration(result, index);
    version.indexes.iter().find(|own| {
        own.collated.is_none()
            && (!own.invalid || (own.is_ready() && table.is_hidden_index(own.id)))
            && !version.is_shadow_index(own.id)
            && own.unique == index.unique
            && (index.hidden.is_empty() || own.sort_key_version == index.sort_key_version)
            && index.hidden.iter().all(|(_, content)| own.hidden_column(*content).is_some())
            && declaration(version, own) == wanted
    })
}

pub(super) fn visible_column<'t>(table: &'t Table, name: &str) -> Option<&'t Column> {
    table.columns.iter().find(|column| !column.hidden && column.name == name)
}

/// Returns false if an index certainly does not depend on a column.
pub(super) fn reads(table: &Table, index: &Index, column: &str) -> bool {
    let id = visible_column(table, column).map(|column| column.id);
    index.declared().columns().any(|own| Some(*own) == id) || index.expressions().any(|text| mentions(text, column))
}
