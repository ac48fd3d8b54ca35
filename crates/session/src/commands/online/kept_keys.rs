//! Finds the foreign keys that survive the conversion of their columns if no value changes. The backfill compares each
//! new value with the old one, and the switch then need not read the referencing table.
//!
//! Invariant: such a key is valid before the statement, and its old and new types agree on which values are equal.

use super::rekey_plan::visible_column;
use crate::ddl::{DdlStep, Validated};
use atoll_model::{Catalog, CatalogCommand, Column, RelationId, RelationName, SqlType, TableChange};

/// A foreign key whose validation may be skipped.
#[derive(PartialEq)]
pub(super) struct KeptKey {
    child: RelationName,
    name: String,
}

impl KeptKey {
    /// Returns the key that a step validates, with its columns in the altered `table`. `old` is the catalog before the
    /// statement's `steps`, and `new` is the one that the step sees.
    pub(super) fn of(
        step: &DdlStep,
        steps: &[DdlStep],
        table: RelationId,
        old: &Catalog,
        new: &Catalog,
    ) -> Option<(KeptKey, Vec<String>)> {
        let DdlStep::Check { locked_tables, subject: Validated::Constraint(name), .. } = step else { return None };
        let child = old.table(locked_tables.first()?)?;
        let key = child.foreign_keys.iter().find(|key| key.name == *name && !key.options.not_valid)?;
        let replaces_key = |command: &CatalogCommand| match command {
            CatalogCommand::AlterTable { change: TableChange::AddForeignKey(own), .. } => {
                own.name.as_ref() == Some(name)
            }
            _ => false,
        };
        let has_key = new.tables().get(&child.id)?.foreign_keys.iter().any(|own| own.name == *name);
        if !has_key || steps.iter().filter_map(DdlStep::command).any(replaces_key) {
            return None;
        }
        let parent = old.tables().get(&key.parent)?;
        let mut columns = vec![];
        for (own, referenced) in key.columns.iter().zip(&key.parent_columns) {
            let mut versions = vec![];
            let mut is_retyped = false;
            for (owner, id) in [(child, own), (parent, referenced)] {
                let before = &owner.columns[owner.position(*id)?];
                let after = visible_column(new.tables().get(&owner.id)?, &before.name)?;
                is_retyped |= !have_same_type(before, after);
                versions.extend([before, after]);
                columns.extend((owner.id == table).then(|| before.name.clone()));
            }
            if is_retyped && !compare_alike(new, &versions) {
                return None;
            }
        }
        Some((KeptKey { child: child.name.clone(), name: name.clone() }, columns))
    }

    pub(super) fn is_validated_by(&self, step: &DdlStep) -> bool {
        matches!(step, DdlStep::Check { locked_tables, subject: Validated::Constraint(name), .. }
            if *name == self.name && locked_tables.first() == Some(&self.child))
    }
}

pub(super) fn have_same_type(old: &Column, new: &Column) -> bool {
    old.ty == new.ty && old.declared == new.declared && old.collation == new.collation
}

/// Returns true if the columns all hold exact numbers, or all hold strings that are equal only if their bytes are.
fn compare_alike(catalog: &Catalog, columns: &[&Column]) -> bool {
    use SqlType::{Int2, Int4, Int8, Numeric, Text, Varchar};
    columns.iter().all(|column| column.declared.is_none() && !catalog.objects().needs_sort_key(column))
        && (columns.iter().all(|column| matches!(column.ty.base(), Int2 | Int4 | Int8 | Numeric(_)))
            || columns.iter().all(|column| matches!(column.ty, Text | Varchar(_))))
}
