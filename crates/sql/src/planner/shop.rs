//! A schema with statistics, for the planner's tests.

use super::statistics::{CorrelatedColumns, Statistics, TableSample, TableStatistics};
use crate::algebra::{Column, Computed, FragmentKey, Index, IndexKey, IndexKind, Plan, Table, UniqueKey};
use crate::bind::{Context, Extensions, Schema};
use crate::catalog::{Function, TypeId};
use crate::syntax::parse;
use crate::syntax::tree::{Name, Statement};
use crate::types::{Datum, Settings, TimestampTz};
use atoll_model::{Error, Result};
use std::sync::Arc;

const ORDERS: i32 = 100_000;
const CUSTOMERS: i32 = 2000;
const MICROS_PER_MINUTE: i64 = 60_000_000;

/// Orders and their customers, with an index on each column but `note`.
/// The last order was placed just now, and there was one each minute.
pub(super) struct Shop {
    search_path: Vec<Name>,
    tables: Vec<(Arc<Table>, TableStatistics)>,
}

fn scatter(id: i32, salt: u64) -> i32 {
    let mixed = (id as u64 + (salt << 32)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    ((mixed ^ (mixed >> 31)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 33) as i32
}

fn order(id: i32) -> Vec<Datum> {
    let status = match scatter(id, 1) % 100 {
        0..90 => "done",
        90..98 => "open",
        _ => "failed",
    };
    let placed = TimestampTz::from_unix_micros(i64::from(id - ORDERS) * MICROS_PER_MINUTE);
    let note = (scatter(id, 2) % 4 == 0).then(|| format!("note {:05}", scatter(id, 3) % 100_000));
    vec![id.into(), (scatter(id, 4) % CUSTOMERS).into(), status.into(), placed.into(), note.into()]
}

fn table(name: &str, columns: &[(&str, TypeId)], rows: i32, sample: Vec<Vec<Datum>>) -> (Arc<Table>, TableStatistics) {
    let column = |(name, ty): &(&str, TypeId)| Column {
        name: (*name).into(),
        ty: (*ty).into(),
        not_null: *name != "note",
        default: None,
        collation: None,
    };
    let index = |(position, (column, _)): (usize, &(&str, TypeId))| Index {
        id: position as u16,
        name: format!("{name}_{column}").as_str().into(),
        kind: if position == 0 { IndexKind::Rows } else { IndexKind::Entries },
        keys: vec![IndexKey { is_ordered: true, is_exact: true, ..IndexKey::plain(position) }],
        is_unique: position == 0,
        ..Index::plain([])
    };
    let table = Table {
        oid: rows as u32,
        row_type_oid: None,
        column_order: Vec::new(),
        schema: "public".into(),
        name: name.into(),
        columns: columns.iter().map(column).collect(),
        pending_not_null: vec![],
        unique_keys: vec![UniqueKey { name: "key".into(), columns: vec![0], primary: true }],
        indexes: columns.iter().enumerate().filter(|(_, (name, _))| *name != "note").map(index).collect(),
        fragment_key: FragmentKey::default(),
        computed: Computed::default(),
        checks: Vec::new(),
        view: None,
    };
    let sample = Some(Arc::new(TableSample::of_rows(sample, rows.into())));
    (Arc::new(table), TableStatistics { rows: rows.into(), sample, correlated: Vec::new() })
}

impl Shop {
    pub fn new() -> Shop {
        let order_columns = [
            ("id", TypeId::INT4),
            ("customer", TypeId::INT4),
            ("status", TypeId::TEXT),
            ("placed", TypeId::TIMESTAMPTZ),
            ("note", TypeId::TEXT),
        ];
        let orders = (0..ORDERS).filter(|id| scatter(*id, 5) % 25 == 0).map(order).collect();
        let customers = (0..CUSTOMERS).map(|id| vec![Datum::Int4(id), Datum::Int4(id % 20)]).collect();
        let tables = vec![
            table("orders", &order_columns, ORDERS, orders),
            table("customers", &[("id", TypeId::INT4), ("region", TypeId::INT4)], CUSTOMERS, customers),
        ];
        Shop { search_path: vec!["public".into()], tables }
    }

    /// Adds 20,000 addresses. Each of 1000 streets is in one of 100 cities, and each city in one of 10 countries.
    /// The floor is independent of them. A statistics object with the letters in `kinds` lists all four columns.
    pub fn with_addresses(kinds: &str) -> Shop {
        let columns = ["id", "street", "city", "country", "floor"].map(|name| (name, TypeId::INT4));
        let address = |id: i32| {
            let street = scatter(id, 6) % 1000;
            [id, street, street / 10, street / 100, scatter(id, 7) % 5].map(Datum::Int4).to_vec()
        };
        let (addresses, mut statistics) = table("addresses", &columns, 20_000, (0..4000).map(address).collect());
        statistics.correlated.push(CorrelatedColumns {
            columns: vec![1, 2, 3, 4],
            has_ndistinct: kinds.contains('d'),
            has_dependencies: kinds.contains('f'),
            has_mcv: kinds.contains('m'),
        });
        let mut shop = Shop::new();
        shop.tables.push((addresses, statistics));
        shop
    }

    pub fn bind(&self, text: &str) -> Result<Plan> {
        let Statement::Dml(statement) = parse(text)?.remove(0).statement else {
            return Err(Error::internal("not a query"));
        };
        let mut plan = Context { schema: self, settings: &Settings::default(), text }.statement(&statement, &[])?;
        plan.optimize();
        Ok(plan)
    }
}

impl Statistics for Shop {
    fn table(&self, table: &Table) -> TableStatistics {
        let found = self.tables.iter().find(|(own, _)| own.name == table.name);
        found.map(|(_, statistics)| statistics.clone()).unwrap_or_default()
    }
}

impl Schema for Shop {
    fn database(&self) -> &str {
        "shop"
    }

    fn search_path(&self) -> &[Name] {
        &self.search_path
    }

    fn has_schema(&self, name: &str) -> bool {
        name == "public"
    }

    fn table(&self, schema: &str, name: &str) -> Result<Option<Arc<Table>>> {
        let mut tables = self.tables.iter().map(|(table, _)| table);
        Ok(tables.find(|table| table.schema == schema && table.name == name).cloned())
    }

    fn has_session_function(&self, _function: &Function) -> bool {
        false
    }

    fn definition_settings(&self) -> Option<&Settings> {
        None
    }

    fn extensions(&self) -> Option<&dyn Extensions> {
        None
    }
}
