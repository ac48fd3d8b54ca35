//! Rows of routines on their way to the client: the result of CALL, and of FETCH from a routine's cursor.
//!
//! Invariant: the columns and values have the same forms as those of a query.

use atoll_model::{Result, Row, Zone};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::datums;
use atoll_query::row::client_result;
use atoll_sql::algebra::OutputColumn;
use atoll_sql::types::{Datum, Field, RowType, Settings};
use std::sync::Arc;

pub(crate) fn client_columns(row: &RowType) -> Vec<ResultColumn> {
    let column = |Field { name, ty }| datums::result_column(&OutputColumn { name, ty, origin: None, collation: None });
    row.fields.iter().cloned().map(column).collect()
}

pub(crate) fn client_rows(
    row: &RowType,
    rows: impl Iterator<Item = Result<Vec<Datum>>> + Send + 'static,
    zone: &Zone,
    tag: &'static str,
) -> Result<Execution> {
    let columns: Arc<[ResultColumn]> = client_columns(row).into();
    let targets = columns.clone();
    let settings = Settings::with_zone(zone);
    let convert = move |row: Result<Vec<Datum>>| -> Result<Row> {
        let row = row?;
        row.iter().zip(targets.iter()).map(|(value, column)| datums::to_result(value, &column.ty, &settings)).collect()
    };
    client_result(columns, rows.map(convert), tag)
}
