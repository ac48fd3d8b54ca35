//! `atoll.fragments`: bounds, sites, size and load.
//!
//! Invariant: hot keys (the most frequently accessed keys of a fragment) are row values, so they are shown only to
//! roles that may read the table.

use super::table::{Context, Declaration, async_table, o, t};
use crate::datums;
use crate::rows::number;
use atoll_model::{Fragment, Result, Row, SqlType, Table, Value};
use atoll_ports::splits::FragmentLoad;
use atoll_sql::functions::to_jsonb;
use atoll_sql::types::{Datum, Settings};
use futures::FutureExt as _;
use std::collections::BTreeMap;

const COLUMNS: &str = "fragment_id:int8 table_name:text name:text bounds:text sites:text[] rows:int8 bytes:int8 \
    operations:int8 operations_per_second:float8 hot_keys:jsonb";

/// The index of `operations`. The columns from there on need the loads, which are fetched from all nodes.
const FIRST_LOAD_COLUMN: usize = 7;

pub(super) fn definition() -> Declaration {
    async_table("fragments", COLUMNS, |s| rows(s).boxed())
}

async fn rows(s: Context<'_>) -> Vec<Row> {
    let mut loads = BTreeMap::new();
    if s.read.iter().any(|column| *column >= FIRST_LOAD_COLUMN) {
        loads.extend(s.cluster.splitter().loads().await.into_iter().map(|load| (load.fragment, load)));
    }
    let mut rows = vec![];
    for table in s.catalog.tables().values() {
        rows.extend(table.fragments.iter().map(|fragment| row(&s, table, fragment, loads.get(&fragment.id))));
    }
    rows
}

fn row(s: &Context<'_>, x: &Table, f: &Fragment, load: Option<&FragmentLoad>) -> Row {
    let size = s.cluster.sites().statistics(x, f.id);
    let sites = f.replicas.iter().filter_map(|id| s.catalog.sites().get(id)).map(|site| t(&site.name));
    let keys = match load {
        None => t("[]"),
        Some(_) if !s.session.may_select(x.id) => Value::Null,
        Some(load) => hot_keys(x, &load.hot_keys).map_or(Value::Null, t),
    };
    vec![
        o(f.id.0),
        t(s.catalog.display_name(&x.name)),
        t(&f.name),
        t(super::bounds::format_bounds(s, x, f)),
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
        let values = positions.iter().zip(key).map(|(position, value)| json_text(&table.columns[*position].ty, value));
        let values = values.collect::<Result<Vec<_>>>()?.join(", ");
        let key = if positions.len() == 1 { values } else { format!("[{values}]") };
        Ok(format!("{{\"key\": {key}, \"operations\": {operations}}}"))
    };
    Ok(format!("[{}]", keys.iter().map(format_entry).collect::<Result<Vec<_>>>()?.join(", ")))
}

fn json_text(ty: &SqlType, value: &Value) -> Result<String> {
    let settings = Settings::default();
    Datum::from(to_jsonb(&datums::from_stored(value.clone(), ty)?, &settings)?).try_to_text(&settings)
}
