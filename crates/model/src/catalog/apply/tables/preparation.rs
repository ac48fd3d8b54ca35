//! Hides, discards and publishes the parts of a table's [`Preparation`].
//!
//! Invariant: an index has a name in its schema exactly if it is not hidden.

use super::indexes::{declare_primary_key, register_index_name};
use crate::catalog::apply::errors::duplicate_constraint_error;
use crate::{Error, IndexId, Preparation, PreparationStep, PreparedPart, RelationNames, Result, Table};

pub(super) fn apply(names: &mut RelationNames, table: &mut Table, step: &PreparationStep) -> Result<()> {
    match step {
        PreparationStep::Hide(new) => hide(names, table, new),
        PreparationStep::Discard { kept } => {
            table.discard_parts(kept);
            Ok(())
        }
        PreparationStep::Remove(part) => {
            let kept: Vec<PreparedPart> = table.hidden_parts().iter().filter(|own| *own != part).cloned().collect();
            table.discard_parts(&kept);
            Ok(())
        }
        PreparationStep::PublishIndex { index, name, constraint, primary } => {
            publish_index(names, table, *index, name, *constraint, *primary)
        }
    }
}

fn hide(names: &mut RelationNames, table: &mut Table, new: &Preparation) -> Result<()> {
    if new.parts.is_empty() || (table.preparation.is_some() && !table.has_preparation(new.id)) {
        return Err(Error::internal(format!("table \"{}\" cannot begin this preparation", table.name)));
    }
    for index in &table.indexes {
        if index.collated.is_none() && new.parts.contains(&PreparedPart::Index(index.id)) {
            names.remove(&table.name.sibling(&index.name));
        }
    }
    let parts = [table.hidden_parts(), new.parts.as_slice()].concat();
    table.preparation = Some(Box::new(Preparation { id: new.id, parts }));
    Ok(())
}

fn publish_index(
    names: &mut RelationNames,
    table: &mut Table,
    id: IndexId,
    name: &str,
    constraint: bool,
    primary: bool,
) -> Result<()> {
    let position = table.indexes.iter().position(|index| index.id == id && !index.invalid);
    let Some(position) = position.filter(|_| table.is_hidden_index(id)) else {
        return Err(Error::internal(format!("table \"{}\" has no prepared index for \"{name}\"", table.name)));
    };
    if table.indexes[position].collated.is_none() {
        register_index_name(names, table, name)?;
        if constraint && table.has_constraint(name) {
            return Err(duplicate_constraint_error(table, name));
        }
        if primary {
            let definition = table.indexes[position].declared().into_owned();
            declare_primary_key(table, &definition)?;
            table.indexes[position].declare_primary();
        }
        let index = &mut table.indexes[position];
        index.name = name.to_owned();
        index.constraint = constraint;
    }
    table.forget_part(&PreparedPart::Index(id));
    Ok(())
}
