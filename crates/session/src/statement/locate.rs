//! Finds the fragment that stores a row: `atoll.locate(table, value, …)`.

use atoll_model::{ColumnId, ColumnMask, Domain, Error, Fragmentation, Result, Table, Value, Zone, text};
use atoll_ports::cluster::{FragmentRef, RowReads};
use std::sync::Arc;

/// Returns the position of the fragment that stores the row with this primary key. If there is no such row, treats the
/// values as a fragmentation key.
///
/// # Errors
/// Fails if the values match neither key, or if a site fails.
pub(super) async fn locate(
    txn: &dyn RowReads,
    table: &Arc<Table>,
    values: &[&str],
    zone: &Zone,
) -> Result<Option<usize>> {
    let parse_key = |positions: &[usize]| {
        if positions.len() != values.len() || positions.iter().any(|position| table.columns[*position].hidden) {
            let message = format!("table \"{}\" has no key with {} columns", table.name, values.len());
            return Err(Error::invalid_value(message));
        }
        let value = |(position, value): (&usize, &&str)| text::parse_in(&table.columns[*position].ty, value, zone);
        positions.iter().zip(values).map(value).collect::<Result<Vec<Value>>>()
    };
    let key = parse_key(&table.key_positions());
    if let Ok(key) = &key {
        let domain = |(column, value): (&ColumnId, &Value)| (*column, Domain::Values(vec![value.clone()]));
        let candidates = table.reduce(&table.key.iter().zip(key).map(domain).collect::<Vec<_>>());
        if let [only] = candidates[..] {
            return Ok(Some(only));
        }
        for position in candidates {
            let fragment = FragmentRef { table: table.clone(), position };
            if txn.get(&fragment, key, ColumnMask::ALL, ColumnMask::ALL).await?.is_some() {
                return Ok(Some(position));
            }
        }
    }
    match parse_key(&table.fragmentation_positions()) {
        Ok(values) if !matches!(table.fragmentation, Fragmentation::Derived { .. }) => {
            // The rows of a salted key are spread over several fragments, so such a key alone does not identify one.
            Ok(table.fragments.route(&table.fragmentation, &values.iter().collect::<Vec<_>>(), &[]))
        }
        _ => key.map(|_| None),
    }
}
