//! VERIFY: returns the inconsistencies that the node finds as rows.
//!
//! Invariant: the result has one row per finding, and each table's findings are followed by one row of kind `summary`.
//! A script can count the other rows to see whether there are problems.

use super::SqlSession;
use crate::jobs::blobs;
use crate::privileges;
use crate::rows::{self, number};
use atoll_model::{BLOBS_TABLE, Catalog, Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_ports::verify::{Finding, Summary, VerifyEvent};
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// Maximum number of rows per batch. A table's rows are sent together.
const MAX_BATCH_ROWS: usize = 1024;

/// The `kind` of a table's summary row.
const SUMMARY: &str = "summary";

/// Returns the result columns of VERIFY.
pub(crate) fn columns() -> Vec<ResultColumn> {
    let text = |name: &str| ResultColumn::new(name, SqlType::Text);
    vec![
        text("table_name"),
        text("fragment"),
        text("site"),
        text("kind"),
        text("object"),
        ResultColumn::new("rows", SqlType::Int8),
        text("detail"),
    ]
}

impl SqlSession {
    /// Starts verifying tables, in separate transactions.
    pub(super) fn verify(&mut self, tables: Option<&[String]>, catalog: &Catalog) -> Result<Execution> {
        // An implicit transaction is rejected too, because earlier statements in the query string are not committed
        // yet.
        if self.current.is_explicit() || self.current.txn().is_some() {
            return Err(Error::new(ErrorKind::ActiveTransaction, "VERIFY cannot run inside a transaction block")
                .detail("VERIFY checks committed data in separate transactions."));
        }
        // VERIFY reveals row keys and blocks DDL, so it is restricted to administrators.
        privileges::check_administrator(catalog, &self.identity().current_user, "verify tables")?;
        for name in tables.unwrap_or_default() {
            if catalog.table(name).is_none() {
                let relation_exists = catalog.names.contains_key(name);
                let (kind, problem) = match relation_exists {
                    true => (ErrorKind::WrongObjectType, "is not a table"),
                    false => (ErrorKind::UndefinedTable, "does not exist"),
                };
                return Err(Error::new(kind, format!("relation \"{name}\" {problem}"))
                    .hint("VERIFY accepts only tables, and checks all of their fragments."));
            }
        }
        let columns = columns();
        let types: Vec<SqlType> = columns.iter().map(|column| column.ty.clone()).collect();
        let schema = rows::schema_of(columns.iter().map(|column| (column.name.as_str(), &column.ty)));
        let events = self.engine.cluster.maintenance().verify(tables.map(<[String]>::to_vec));
        let has_blobs = tables.is_none_or(|tables| tables.iter().any(|table| table == BLOBS_TABLE));
        let missing_blobs = has_blobs.then(|| blobs::find_missing(self.engine.clone()).map_ok(VerifyEvent::Finding));
        let events = events.chain(stream::iter(missing_blobs).flatten()).ready_chunks(MAX_BATCH_ROWS);
        let batch_schema = schema.clone();
        let stream = events.map(move |events| {
            let rows: Vec<Row> = events.into_iter().map(|events| events.map(row)).collect::<Result<_>>()?;
            rows::to_batch(&batch_schema, &types, &rows)
        });
        Ok(Execution::Batches { columns, schema, stream: self.make_cancellable(stream.boxed()), tag: "VERIFY" })
    }
}

fn row(event: VerifyEvent) -> Row {
    let text = |text: Option<String>| text.map_or(Value::Null, Value::Text);
    match event {
        VerifyEvent::Finding(Finding { table, fragment, site, kind, object, rows, detail }) => vec![
            text(table),
            text(fragment),
            Value::Text(site),
            Value::Text(kind.name().into()),
            text(object),
            rows.map_or(Value::Null, number),
            Value::Text(detail),
        ],
        VerifyEvent::Table(summary) => vec![
            Value::Text(summary.table.clone()),
            Value::Null,
            Value::Null,
            Value::Text(SUMMARY.into()),
            Value::Null,
            number(summary.compared),
            Value::Text(describe_summary(&summary)),
        ],
    }
}

fn describe_summary(summary: &Summary) -> String {
    let pluralize = |n: u64, singular: &str, plural: &str| format!("{n} {}", if n == 1 { singular } else { plural });
    format!(
        "{}, {} looked at, {} compared, {}",
        pluralize(summary.fragments, "fragment", "fragments"),
        pluralize(summary.replicas, "copy", "copies"),
        pluralize(summary.compared, "row", "rows"),
        pluralize(summary.findings, "finding", "findings")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::verify::FindingKind;

    #[test]
    fn rows_have_all_columns() {
        let finding = Finding {
            table: Some("t".into()),
            fragment: Some("t_0".into()),
            site: "a".into(),
            kind: FindingKind::Missing,
            object: Some("(id)=(1)".into()),
            rows: Some(1),
            detail: "in the copy at site \"b\"".into(),
        };
        let summary = Summary { table: "t".into(), fragments: 1, replicas: 2, compared: 7, findings: 1 };
        let types: Vec<SqlType> = columns().into_iter().map(|column| column.ty).collect();
        let schema = rows::schema_of(columns().iter().map(|column| (column.name.as_str(), &column.ty)));
        let both = [row(VerifyEvent::Finding(finding)), row(VerifyEvent::Table(summary))];
        assert_eq!(both[1][6], Value::Text("1 fragment, 2 copies looked at, 7 rows compared, 1 finding".into()));
        assert_eq!(rows::to_batch(&schema, &types, &both).map(|batch| batch.num_rows()).ok(), Some(2));
    }
}
