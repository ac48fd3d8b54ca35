//! Applies the steps of a [`Rekey`].
//!
//! Invariant: until the rekey is sealed, any other change of the table abandons it, like every repartition.

use super::rebuild;
use crate::catalog::apply::errors;
use crate::{
    Catalog, ColumnSource, Error, FragmentId, PreparedPart, Rekey, RekeyStep, RelationId, Repartition, Result, Table,
};
use std::sync::Arc;

pub(super) fn apply(catalog: &mut Catalog, table: &mut Table, step: &RekeyStep) -> Result<()> {
    match step {
        RekeyStep::Begin { result, sources } => begin(catalog, table, result, sources),
        RekeyStep::Seal => seal(catalog, table),
        RekeyStep::Finish => finish(catalog, table),
    }
}

fn begin(catalog: &mut Catalog, table: &mut Table, result: &Table, sources: &[ColumnSource]) -> Result<()> {
    if !table.hidden_parts().contains(&PreparedPart::Targets) || sources.len() != result.columns.len() {
        return Err(misfit_error(table));
    }
    if table.repartitioning.replica_change.is_some() {
        errors::check_idle(catalog, table)?;
    }
    errors::check_all_serve(table)?;
    let mut target = Table {
        id: RelationId(catalog.fresh_id()?),
        global_indexes: vec![],
        checks: vec![],
        foreign_keys: vec![],
        repartitioning: Default::default(),
        ..result.clone()
    };
    for fragment in &mut target.fragments {
        fragment.id = FragmentId(catalog.fresh_id()?);
    }
    table.repartitioning.in_progress = Some(Repartition {
        sources: table.fragments.iter().map(|fragment| fragment.id).collect(),
        targets: target.fragments.clone(),
        by_load: false,
        by_size: false,
        layout: None,
        rekey: Some(Box::new(Rekey { target: Arc::new(target), sources: sources.to_vec(), is_sealed: false })),
    });
    table.rekey_projection().map(drop)
}

fn seal(catalog: &mut Catalog, table: &mut Table) -> Result<()> {
    let old = table.clone();
    let rekey = table.repartitioning.in_progress.as_mut().and_then(|own| own.rekey.as_deref_mut());
    rekey.ok_or_else(|| misfit_error(&old))?.is_sealed = true;
    table.discard_parts(&[]);
    for fragment in &mut table.fragments {
        fragment.id = FragmentId(catalog.fresh_id()?);
    }
    rebuild::redirect_children(catalog, &old, table);
    Ok(())
}

fn finish(catalog: &mut Catalog, table: &mut Table) -> Result<()> {
    let old = table.clone();
    let rekey = old.rekey().filter(|rekey| rekey.is_sealed && rekey.fits(&old)).ok_or_else(|| misfit_error(&old))?;
    table.repartitioning.in_progress = None;
    table.indexes.clone_from(&rekey.target.indexes);
    table.next_index = table.next_index.max(rekey.target.next_index);
    table.skipped = rekey.target.skipped.clone();
    for (position, target) in rekey.target.fragments.iter().enumerate() {
        table.fragments[position].id = target.id;
    }
    rebuild::redirect_children(catalog, &old, table);
    Ok(())
}

fn misfit_error(table: &Table) -> Error {
    Error::internal(format!("table \"{}\" has no targets for its new definition", table.name))
}
