//! `atoll.fragments`: bounds, sites, size and load.
//!
//! Invariant: hot keys (the most frequently accessed keys of a fragment) are row values, so they are shown only to
//! roles that may read the table.

use super::table::{RowContext, SystemTableDefinition, o, t, table};
use crate::pg::functions::json_text;
use crate::rows::number;
use atoll_model::text::normalise_jsonb;
use atoll_model::{Fragment, Result, Row, Table, Value, Zone};

const COLUMNS: &str = "fragment_id:o table_name:t name:t bounds:t sites:T rows:l bytes:l \
    operations:l operations_per_second:d hot_keys:j";

pub(super) fn definition() -> SystemTableDefinition {
    let rows = |s: &RowContext<'_>| -> Vec<Row> {
        s.catalog.tables.values().flat_map(|x| x.fragments.iter().map(move |f| row(s, x, f))).collect()
    };
    table("fragments", COLUMNS, rows).with_loads("operations")
}

fn row(s: &RowContext<'_>, x: &Table, f: &Fragment) -> Row {
    let (size, load) = (s.cluster.sites().statistics(x, f.id), s.loads.get(&f.id));
    let sites = f.replicas.iter().filter_map(|id| s.catalog.sites.get(id)).map(|site| t(&site.name));
    let keys = match load {
        None => t("[]"),
        Some(_) if !s.session.is_some_and(|session| session.may_select(x.id)) => Value::Null,
        Some(load) => hot_keys(x, &load.hot_keys).map_or(Value::Null, t),
    };
    vec![
        o(f.id.0),
        t(&x.name),
        t(&f.name),
        t(super::bounds::format_bounds(s, x, &f.bounds)),
        Value::Array(sites.collect()),
        number(size.rows),
        number(size.bytes),
        number(load.map_or(0, |load| load.operations)),
        Value::Float8(load.map_or(0.0, |load| (load.per_second * 10.0).round() / 10.0)),
        keys,
    ]
}

/// Formats hot keys as `[{"key": …, "operations": n}, …]`. A multi-column key is an array.
fn hot_keys(table: &Table, keys: &[(Vec<Value>, u64)]) -> Result<String> {
    let positions = table.fragmentation_positions();
    let format_entry = |(key, operations): &(Vec<Value>, u64)| {
        let values = positions
            .iter()
            .zip(key)
            .map(|(position, value)| json_text(&table.columns[*position].ty, value, &Zone::UTC));
        let values = values.collect::<Result<Vec<_>>>()?.join(", ");
        let key = if positions.len() == 1 { values } else { format!("[{values}]") };
        Ok(format!("{{\"key\": {key}, \"operations\": {operations}}}"))
    };
    normalise_jsonb(&format!("[{}]", keys.iter().map(format_entry).collect::<Result<Vec<_>>>()?.join(", ")))
}
