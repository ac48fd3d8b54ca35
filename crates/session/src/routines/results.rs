//! Rows of routines on their way to the client: the result of CALL, and of FETCH from a routine's cursor.
//!
//! Invariant: the columns and values have the same forms as those of a query.

use atoll_model::{Result, Row, Zone};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::datums;
use atoll_sql::algebra::OutputColumn;
use atoll_sql::types::{Datum, Field, RowType, Settings};

pub(crate) fn client_columns(row: &RowType) -> Vec<ResultColumn> {
    let column = |Field { name, ty }| datums::result_column(&OutputColumn { name, ty, origin: None, collation: None });
    row.fields.iter().cloned().map(column).collect()
}

pub(crate) fn client_rows(row: &RowType, rows: &[Vec<Datum>], zone: &Zone, tag: &'static str) -> Result<Execution> {
    let columns = client_columns(row);
    let settings = Settings::with_zone(zone);
    let convert = |row: &Vec<Datum>| -> Result<Row> {
        row.iter().zip(&columns).map(|(value, column)| datums::to_result(value, &column.ty, &settings)).collect()
    };
    let rows = rows.iter().map(convert).collect::<Result<_>>()?;
    Ok(Execution::Rows { columns: columns.into(), rows, tag })
}
