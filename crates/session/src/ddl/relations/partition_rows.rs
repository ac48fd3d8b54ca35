//! Binds the steps by which the rows of ATTACH PARTITION and DETACH PARTITION change their table without a copy.
//!
//! Invariant: whatever reads or writes the rows comes before the first step that locks the partitioned table. An
//! attached table is first made to fit, by ordinary DDL that blocks only its own writers.

use super::{partition_member, partition_not_null};
use crate::ddl::clauses::{collation, generated, validation};
use crate::ddl::names::column_names;
use crate::ddl::steps::CatalogPreview;
use crate::ddl::table_parts::{column, like, rebuild};
use crate::ddl::{Binder, BoundDdl, CopyRole, DdlStep, Validated, table_name};
use atoll_model::{
    Catalog, CatalogCommand, Column, ColumnId, Error, ErrorKind, ForeignKey, Fragment, Fragmentation, HiddenValue,
    Index, IndexId, NewFragmentation, NewIndex, NewTable, PartitionBounds, RelationName, Result, SqlType, Table,
    TableChange, Transfer, choose_name, derived_values,
};
use atoll_query::schema;
use atoll_sql::algebra;
use atoll_sql::bind::RowUsage;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::LikeOption;

/// The number of fragments above which a table takes no more shards, so that most of its limit remains for partitions.
const MAX_FRAGMENTS_WITH_SHARDS: usize = 2048;

/// Returns true if a table allows its fragments to come and go as they are.
fn allows_transfers(binder: &Binder<'_>, table: &Table) -> bool {
    let catalog = binder.catalog;
    binder.is_upgraded
        && !catalog.schemas().is_temporary(table.name.schema())
        && !catalog.topics().contains_key(&table.id)
        && catalog.placement().co_located(table.id).len() == 1
        && !table.fragments.are_salted()
}

/// Returns true if there are fragments that store rows, and embedded sites serve all their replicas. An external
/// database names the columns and indexes of its tables. The caller must [cancel their moves](cancel_moves).
fn can_change_owner(catalog: &Catalog, fragments: &[Fragment]) -> bool {
    let is_ready = |own: &Fragment| {
        !own.lost
            && !own.has_stale_replicas()
            && own.joining.values().all(|replica| replica.replaces.is_some())
            && own.replicas.iter().all(|site| catalog.sites().is_stored_embedded(*site))
    };
    fragments.iter().all(is_ready) && fragments.iter().any(|own| own.bounds.partition_key().is_none())
}

/// Appends the steps that cancel the moves of a table's `fragments`, which a transfer cannot take along. Any DDL does
/// the same to a move between default groups.
pub(super) fn cancel_moves(table: &Table, fragments: &[Fragment], bound: &mut BoundDdl) {
    for moved in fragments.iter().filter(|own| !own.joining.is_empty()) {
        bound.replace(CatalogCommand::CancelMove { table: table.name.clone(), fragment: moved.name.clone() });
        bound.notice("00000", format!("canceling a move of a fragment of table \"{}\"", table.name));
    }
}

/// A table that is about to become a partition.
pub(super) struct Attachment<'a> {
    /// The binder for the catalog before the statement.
    pub(super) binder: &'a Binder<'a>,
    pub(super) child: &'a Table,
    /// The partitioned table as it will be with a new, empty partition at `position`.
    pub(super) table: &'a Table,
    pub(super) position: usize,
}

impl Attachment<'_> {
    fn parent(&self) -> Option<usize> {
        self.table.fragments.parent(self.position)
    }

    /// Appends the steps after which the fragments of a table can become the partition, and returns that table's name.
    /// It is the attached table, or else a copy that is named `spare`. Returns `None` if the rows must be inserted
    /// into the partitioned table instead.
    pub(super) fn prepare(&self, spare: &RelationName, bound: &mut BoundDdl) -> Result<Option<RelationName>> {
        let Attachment { binder, child, table, position } = *self;
        let bounds = table.partition_bounds(Some(position));
        let subtree = &table.fragments[table.fragments.subtree(position)];
        if !allows_transfers(binder, table) || !self.has_local_keys(&bounds) {
            return Ok(None);
        }
        let first_step = bound.steps.len();
        let source = match table.indexes_missing_in(child, self.parent()).filter(|_| self.can_keep_fragments()) {
            Some(missing) => {
                cancel_moves(child, &child.fragments, bound);
                self.check_bounds(&child.name, bounds, bound);
                self.copy_indexes(&child.name, missing, bound);
                child.name.clone()
            }
            None if subtree.len() == 1 && can_change_owner(binder.catalog, subtree) && !table.has_key_expressions() => {
                if !self.copy_rows(spare, bound)? {
                    bound.steps.truncate(first_step);
                    return Ok(None);
                }
                self.check_bounds(spare, bounds, bound);
                spare.clone()
            }
            None => return Ok(None),
        };
        self.check_constraints(bound)?;
        Ok(Some(source))
    }

    /// Returns true if no unique or exclusion constraint compares the new rows with those of other partitions.
    fn has_local_keys(&self, bounds: &PartitionBounds) -> bool {
        let table = self.table;
        let separates = |columns: &[ColumnId]| bounds.columns().all(|(column, _)| columns.contains(column));
        let is_local = |index: &Index| {
            let definition = index.declared();
            let keys = definition.keys.iter().filter(|key| key.collation.is_none());
            let equal = keys.filter(|key| key.operator.as_deref().is_none_or(|operator| operator == "="));
            separates(&equal.filter_map(|key| key.column().copied()).collect::<Vec<_>>())
        };
        let mut unique = table.indexes.iter().filter(|own| own.unique && table.applies_to(&own.name, self.parent()));
        (table.has_hidden_key() || separates(&table.key)) && unique.all(is_local)
    }

    /// Returns true if the fragments of the attached table suit a partition as they are.
    fn can_keep_fragments(&self) -> bool {
        let Attachment { binder, child, table, .. } = *self;
        let catalog = binder.catalog;
        let is_one_piece = child.fragments.len() == 1 || catalog.placement().has_declared_fragments(child);
        // A shard key outside the primary key would keep its columns from being dropped.
        let can_be_sharded = matches!(&child.fragmentation, Fragmentation::Hash(key)
            if key.iter().all(|column| child.key.contains(column)) && !table.repartitioning.auto);
        let gains_from_shards =
            !binder.attaches_empty_table && table.fragments.len() + child.fragments.len() <= MAX_FRAGMENTS_WITH_SHARDS;
        allows_transfers(binder, child)
            && can_change_owner(catalog, &child.fragments)
            && (is_one_piece || (can_be_sharded && gains_from_shards))
            && self.is_placed_like_a_partition()
    }

    /// Returns false if the attached table has left its placement open, and the partitioned one asks for another.
    fn is_placed_like_a_partition(&self) -> bool {
        let catalog = self.binder.catalog;
        let allocations = catalog.allocations();
        let Some((own, other)) = allocations.get(&self.child.id).zip(allocations.get(&self.table.id)) else {
            return false;
        };
        let planned = &self.table.fragments[self.position].replicas;
        let is_default = planned.iter().all(|site| catalog.sites().is_default_group(*site));
        if other.region.is_some() && self.child.fragments.iter().any(|own| catalog.placement().region_of(own).is_none())
        {
            return false;
        }
        !own.sites.is_empty()
            || self.child.fragments.iter().all(|fragment| fragment.replicas == *planned)
            || (own.on_default_groups && is_default)
            || (own == other && self.parent().is_none())
    }

    /// Appends the steps that copy the rows to a new table which suits the partition. Returns false if none can.
    fn copy_rows(&self, name: &RelationName, bound: &mut BoundDdl) -> Result<bool> {
        let Attachment { binder, child, table, position } = *self;
        let catalog = binder.catalog;
        let mut preview = CatalogPreview::new(binder, bound);
        let mut new = NewTable {
            fragmentation: NewFragmentation::Replicated,
            sites: table.fragments[position].replicas.iter().map(|site| catalog.sites().name_of(*site)).collect(),
            primary_key: table.primary_key.as_ref().map(|_| (None, column_names(table, &table.key))),
            ..NewTable::new(name, vec![])
        };
        like::copy_definition(binder, &mut new, &table.name, &[(LikeOption::Generated, true)])?;
        new.numbered_like = Some(table.name.clone());
        bound.replace(CatalogCommand::CreateTable(Box::new(new)));
        // The expressions of its indexes run as its owner.
        let owner = catalog.security().owner_of(child.id).to_owned();
        bound.replace(CatalogCommand::SetOwner { relation: name.clone(), owner });
        let (_, copy) = preview.table_after(bound, name)?;
        let Some(missing) = table.indexes_missing_in(copy, self.parent()) else { return Ok(false) };
        self.copy_indexes(name, missing, bound);
        bound.steps.push(DdlStep::Copy {
            source: child.name.clone(),
            statement: rebuild::copy(binder, table, &child.name, name, &[]),
            staging: None,
            role: CopyRole::Owner,
        });
        Ok(true)
    }

    fn copy_indexes(&self, to: &RelationName, indexes: Vec<IndexId>, bound: &mut BoundDdl) {
        for index in indexes {
            let change = TableChange::CopyIndex { from: self.table.name.clone(), index };
            bound.replace(CatalogCommand::AlterTable { table: to.clone(), change });
        }
    }

    /// Appends the step that locks the rows, and scans them unless the constraints imply the bounds.
    fn check_bounds(&self, rows: &RelationName, bounds: PartitionBounds, bound: &mut BoundDdl) {
        let is_implied = validation::with_stored_path(self.binder, |binder| self.implies_bounds(binder, &bounds));
        bound.steps.push(DdlStep::CheckBounds {
            table: rows.clone(),
            bounds: if is_implied.unwrap_or(false) { PartitionBounds::default() } else { bounds },
            error: bounds_violation(&self.child.name),
        });
    }

    /// Tries to prove the bounds from the constraints of the attached table. An error means that there is no proof.
    fn implies_bounds(&self, binder: &Binder<'_>, bounds: &PartitionBounds) -> Result<bool> {
        let Attachment { child, table, position, .. } = *self;
        let mut levels = table.fragments.ancestors(position).map(|at| table.partition_key(table.fragments.parent(at)));
        let has_ranges = levels.any(|key| matches!(key, Fragmentation::Range(_)));
        // Bounds compare the stored values, and constraints those of SQL.
        let compares_alike = |key: &Column| {
            let is_collated = has_ranges && collation::has_icu_default(binder) && key.ty.base().has_text_values();
            key.collation.is_none()
                && key.has_stored_order()
                && !matches!(key.ty.base(), SqlType::Char(_))
                && !is_collated
        };
        // An expression can be NULL although its columns are not. Such a row passes a constraint, but not the bounds.
        let is_provable = |key: &Column| key.key_expression().is_none() && compares_alike(key);
        if !bounds.columns().filter_map(|(id, _)| table.position(*id)).all(|at| is_provable(&table.columns[at])) {
            return Ok(false);
        }
        let row = schema::row_of(binder.catalog, child)?;
        let bind = |mut text: String| {
            generated::bind_text(binder, &row, &mut text, RowUsage::IndexPredicate).map(|(expr, _)| expr)
        };
        let guards = partition_member::guards(binder.catalog, table, &table.fragments[position].name)?;
        let checks = child.checks.iter().filter(|own| !own.not_valid && child.partition_member(&own.name).is_none());
        let required = column::visible(child).filter(|own| own.not_null);
        let required = required.map(|own| build::is_not_null(build::column(&own.name)).to_string());
        let texts = checks.map(|own| own.expression.clone()).chain(required);
        let constraints: Vec<algebra::Expr> = texts.filter_map(|text| bind(text).ok()).collect();
        Ok(algebra::constraints_imply(row.columns.len(), &constraints, &bind(build::and(guards).to_string())?))
    }

    /// Appends the steps that validate the inherited constraints which the attached table does not have already.
    fn check_constraints(&self, bound: &mut BoundDdl) -> Result<()> {
        let Attachment { binder, child, table, .. } = *self;
        let catalog = binder.catalog;
        let owner = catalog.security().owner_of(table.id);
        for check in table.checks.iter().filter(|own| !own.not_valid && table.applies_to(&own.name, self.parent())) {
            // The attached table must have each NOT NULL of its parent.
            if partition_not_null::column_of(table, &check.name).is_some() {
                continue;
            }
            let condition = partition_member::without_guards(table, &check.name, &check.expression).unwrap_or_default();
            if !child.checks.iter().any(|own| !own.not_valid && own.expression == condition) {
                bound.steps.push(validation::check(catalog, &child.name, owner, &check.name, &condition)?);
            }
        }
        for key in self.unproven_foreign_keys().filter(|key| key.parent != table.id) {
            let Some(referenced) = catalog.tables().get(&key.parent) else { continue };
            let mut step = validation::foreign_key(catalog, table, &child.name, referenced, key);
            if let DdlStep::Check { locked_tables, .. } = &mut step {
                *locked_tables = vec![child.name.clone(), referenced.name.clone()];
            }
            bound.steps.push(step);
        }
        Ok(())
    }

    fn unproven_foreign_keys(&self) -> impl Iterator<Item = &ForeignKey> {
        let Attachment { child, table, .. } = *self;
        let is_proven = move |key: &ForeignKey| {
            child.foreign_keys.iter().any(|own| {
                (own.parent, &own.parent_columns) == (key.parent, &key.parent_columns)
                    && column_names(child, &own.columns) == column_names(table, &key.columns)
                    && own.options.match_full == key.options.match_full
                    && !own.options.not_valid
                    && child.partition_member(&own.name).is_none()
            })
        };
        let parent = self.parent();
        let applies = move |key: &ForeignKey| !key.options.not_valid && table.applies_to(&key.name, parent);
        table.foreign_keys.iter().filter(move |key| applies(key) && !is_proven(key))
    }

    /// Appends the steps that validate the table's references to itself. They can lead to the new rows, so they are
    /// checked once those are in the partition `rows`.
    pub(super) fn check_own_references(&self, rows: &RelationName, bound: &mut BoundDdl) {
        for key in self.unproven_foreign_keys().filter(|key| key.parent == self.table.id) {
            bound.steps.push(validation::foreign_key(self.binder.catalog, self.table, rows, self.table, key));
        }
    }
}

pub(super) fn bounds_violation(table: &str) -> Error {
    let message = format!("partition constraint of relation \"{table}\" is violated by some row");
    Error::new(ErrorKind::CheckViolation, message)
}

/// Returns true if the new table `target` can take the fragments of the partition at `position`.
pub(super) fn can_detach(binder: &Binder<'_>, table: &Table, position: usize, target: &Table) -> bool {
    allows_transfers(binder, table)
        && can_change_owner(binder.catalog, &table.fragments[table.fragments.subtree(position)])
        && target.indexes_missing_in(table, None).is_some_and(|missing| missing.is_empty())
}

/// Returns a step that fails if a row references the partition `name` through a foreign key of another table. Only that
/// table must be locked, if the referenced columns determine the partition.
pub(super) fn check_unreferenced(
    catalog: &Catalog,
    (table, name): (&Table, &RelationName),
    (child, key): (&Table, &ForeignKey),
    error: Error,
) -> DdlStep {
    const ALIAS: &str = "atoll.partition";
    let rows = child.name.sibling(child.partition_member(&key.name).map_or(child.name.as_str(), |own| &own.fragment));
    let is_parent = validation::reference_condition(catalog, (child, rows.as_str()), (table, ALIAS), key);
    let from = build::aliased_table(table_name(catalog, name), ALIAS);
    let is_referenced = build::exists(build::select([build::integer(1)], from, Some(is_parent)));
    let children = build::table(table_name(catalog, &rows));
    let query = validation::any_referencing_row(catalog, child, key, children, is_referenced).into();
    DdlStep::Check { locked_tables: vec![rows], query, owner: None, error, subject: Validated::Rows }
}

/// An index that a later step of the statement creates on the target of a transfer.
pub(super) struct CreatedIndex {
    /// The name of its original in the attached table or the detached partition.
    original: String,
    /// The position of the step.
    step: usize,
    /// The number of its guards, if it belongs to a partition of the target.
    guards: Option<usize>,
}

impl CreatedIndex {
    /// Returns the index that the steps from `first` on create, unless they have found an equal one.
    pub(super) fn among(steps: &[DdlStep], first: usize, original: &str) -> Option<Self> {
        let creates = |at: &usize| matches!(steps[*at].command(), Some(CatalogCommand::CreateIndex { .. }));
        let step = (first..steps.len()).find(creates)?;
        let guards = steps[step..].iter().find_map(|later| match later.command()? {
            CatalogCommand::AlterTable { change: TableChange::AddPartitionMember(member), .. } => Some(member.guards),
            _ => None,
        });
        Some(CreatedIndex { original: original.to_owned(), step, guards })
    }
}

/// The steps of a statement around its transfer.
pub(super) struct TransferSteps {
    /// The position of the first step that locks the partitioned table.
    pub(super) first_locking: usize,
    pub(super) transfer: usize,
}

impl TransferSteps {
    /// Lets the transfer bring the indexes along that later steps would build. `source` and `target` are the tables
    /// just before it, and `after` has the catalog after all steps. An index of an attached table that does not fit is
    /// built there again, with its guards.
    pub(super) fn carry_indexes(
        &self,
        catalog: &Catalog,
        after: &Binder<'_>,
        source: &Table,
        target: &Table,
        created: &[CreatedIndex],
        bound: &mut BoundDdl,
    ) {
        let mut carried = vec![];
        let mut rebuilt = vec![];
        let is_attached = matches!(bound.steps[self.transfer].command(),
            Some(CatalogCommand::Transfer(transfer)) if transfer.source == source.name);
        for CreatedIndex { original, step, guards } in created {
            let Some(CatalogCommand::CreateIndex { table, index: new }) = bound.steps[*step].command().cloned() else {
                continue;
            };
            let fits = |index: &&Index| {
                // Without its guards, an index of one partition must have entries for the others too.
                let is_complete =
                    guards.is_none_or(|count| count > 0 && index.hidden_column(HiddenValue::Member).is_some());
                let marks_other_partitions = guards.is_some() && derived_values::marks_earlier_rows(source, index);
                is_complete
                    && (!marks_other_partitions || can_keep_markers(after, &table, &new, index))
                    && source.new_index(index).declared().has_same_entries(&new.declared())
                    && source.with_order(index).all(|own| !own.invalid && target.has_room_for(own))
            };
            let name = match source.declared_indexes().find(|index| index.name == *original).filter(fits) {
                Some(index) => index.name.clone(),
                None if is_attached && guards.is_some_and(|count| count > 0) => {
                    let is_taken = |name: &str| catalog.names().contains_key(&source.name.sibling(name));
                    let name = choose_name(&source.name, "", &format!("guarded{step}"), is_taken);
                    let index = NewIndex::declare(Some(name.clone()), new.declared(), false);
                    rebuilt.push(CatalogCommand::CreateIndex { table: source.name.clone(), index });
                    name
                }
                None => continue,
            };
            carried.push(name.clone());
            let change = TableChange::DeclareIndex(name, Box::new(new));
            bound.steps[*step] = DdlStep::Replace(CatalogCommand::AlterTable { table, change });
        }
        if let DdlStep::Replace(CatalogCommand::Transfer(Transfer { indexes, .. })) = &mut bound.steps[self.transfer] {
            *indexes = carried;
        }
        if !rebuilt.is_empty() {
            let change = TableChange::SkipNumbersOf(target.name.clone());
            rebuilt.insert(0, CatalogCommand::AlterTable { table: source.name.clone(), change });
            bound.steps.splice(self.first_locking..self.first_locking, rebuilt.into_iter().map(DdlStep::Replace));
        }
    }
}

/// Returns true if the index `new` of a partition can have the markers of its `original`. The rows of the other
/// partitions get them too, so all sites of the table must be able to derive NULL from the guards.
fn can_keep_markers(after: &Binder<'_>, table: &RelationName, new: &NewIndex, original: &Index) -> bool {
    let Some(table) = after.catalog.table(table) else { return false };
    let Some(index) = table.declared_indexes().find(|own| new.name.as_ref() == Some(&own.name)) else { return false };
    if table.guarded_fragments(index).is_none() || !after.catalog.sites().has_only_embedded_replicas(table) {
        return false;
    }
    let Ok(Some(bound)) = after.definitions.relation(&table.name) else { return false };
    let form = schema::derivable_form(table, index, &bound.computed, &schema::DEFINITION_SETTINGS);
    form.is_some_and(|form| form.case_locale == original.case_locale)
}
