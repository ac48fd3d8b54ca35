//! [Derives](atoll_model::derived_values) the hidden values of rows that come from a backup or from the change log, and
//! predate an index. Checks of uniqueness and external databases need the real values.

use crate::sites::registry::Sites;
use atoll_model::derived_values::is_marker;
use atoll_model::{Result, Row, Table, probes};
use atoll_ports::site::RowChange;

/// Replaces the markers in the columns of B-trees.
pub(super) fn replace(table: &Table, changes: &mut [RowChange], sites: &Sites) -> Result<()> {
    for index in table.indexes.iter().filter(|index| index.is_btree()) {
        let mut bound = None;
        for (nth, (id, _)) in index.hidden.iter().enumerate() {
            let Some(position) = table.position(*id) else { continue };
            for row in changes.iter_mut().filter_map(new_row).filter(|row| is_marker(&row[position])) {
                let derivation = match &bound {
                    Some(derivation) => derivation,
                    None => &*bound.insert(sites.derivations()(table, index)?),
                };
                probes::rare("write: derives a hidden value of a restored row");
                let inputs = derivation.inputs().iter().map(|input| row[*input].clone()).collect();
                row[position] = derivation.derive_or_null(inputs, nth)?;
            }
        }
    }
    Ok(())
}

fn new_row(change: &mut RowChange) -> Option<&mut Row> {
    match change {
        RowChange::Insert(new) | RowChange::Update { new, .. } => Some(new),
        RowChange::Delete(_) => None,
    }
}
