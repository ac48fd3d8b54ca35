//! `pg_sequence`, `pg_sequences`, and the row that a query reads from a sequence itself.
//!
//! Invariant: only a role with the SELECT privilege sees the position of a sequence.

use super::declare::{declare, list};
use super::table::{Context, Declaration, RowGenerator, SystemTable};
use crate::system::lookup;
use atoll_model::{Error, ErrorKind, RelationId, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::Datum;
use std::sync::LazyLock;

/// The index of `pg_sequences.last_value`.
const LAST_VALUE: usize = 10;

/// The columns and the row of every sequence.
pub(crate) static SEQUENCE: LazyLock<SystemTable> = LazyLock::new(|| {
    let rows = RowGenerator::Fallible(|cx| Box::pin(position(cx)));
    SystemTable::new(
        0,
        None,
        "",
        Declaration { name: "", columns: "last_value:int8 log_cnt:int8 is_called:bool", rows },
    )
});

pub(super) fn tables() -> Vec<Declaration> {
    let definitions = declare! { pg_sequence(cx) for own in cx.sequences() =>
        seqrelid: oid = own.id.0, seqtypid: oid = own.data_type().pg_oid(), seqstart: int8 = own.start,
        seqincrement: int8 = own.increment, seqmax: int8 = own.max, seqmin: int8 = own.min,
        seqcache: int8 = own.traits.cache.unwrap_or(1), seqcycle: bool = own.cycle,
    };
    let view = Declaration {
        name: "pg_sequences",
        columns: "schemaname:name sequencename:name sequenceowner:name data_type:regtype start_value:int8 \
            min_value:int8 max_value:int8 increment_by:int8 cycle:bool cache_size:int8 last_value:int8",
        rows: RowGenerator::Fallible(|cx| Box::pin(overview(cx))),
    };
    vec![definitions, view]
}

async fn position(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let id = RelationId(cx.oid);
    if !cx.session.may_select(id) {
        let name = cx.catalog.relation_name(id).map_or("", |name| name.as_str());
        return Err(Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied for sequence {name}")));
    }
    let (value, is_called) = cx.cluster.sequences().sequence_position(id).await?;
    Ok(vec![vec![Datum::Int8(value), Datum::Int8(0), is_called.into()]])
}

async fn overview(cx: Context<'_>) -> Result<Vec<Vec<Datum>>> {
    let sequences = list(cx.sequences());
    let mut rows = vec![];
    for own in sequences {
        let mut last = None;
        if cx.read.contains(&LAST_VALUE) && cx.session.may_select(own.id) {
            let (value, is_called) = cx.cluster.sequences().sequence_position(own.id).await?;
            last = is_called.then_some(value);
        }
        let mut row =
            list([cx.schema(&own.name), own.name.as_str(), cx.catalog.security().owner_of(own.id)].map(Datum::from));
        row.push(lookup::named(cx.reader, TypeId::REGTYPE, own.data_type().pg_oid()));
        row.extend([own.start, own.min, own.max, own.increment].map(Datum::Int8));
        row.extend([Datum::Bool(own.cycle), Datum::Int8(own.traits.cache.unwrap_or(1)), last.into()]);
        rows.push(row);
    }
    Ok(rows)
}
