//! VERIFY: returns the inconsistencies that the node finds as rows.
//!
//! Invariant: the result has one row per finding, and each table's findings are followed by one row of kind `summary`.
//! A script can count the other rows to see whether there are problems.

use super::context::ClusterContext;
use crate::services::blobs;
use atoll_model::{BLOBS_TABLE, Catalog, Error, ErrorKind, RelationName, Result, Row, SqlType, Value};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_ports::verify::{Finding, Summary, VerifyEvent};
use atoll_query::rows::{self, number};
use atoll_sql::syntax::tree::QualifiedName;
use futures::{StreamExt as _, TryStreamExt as _, stream};

/// Maximum number of rows per batch. A table's rows are sent together.
const MAX_BATCH_ROWS: usize = 1024;

/// The `kind` of a table's summary row.
const SUMMARY: &str = "summary";

/// Returns the result columns of VERIFY.
pub(super) fn columns() -> Vec<ResultColumn> {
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

/// Starts verifying the named tables, or all tables if there are no names, in separate transactions.
pub(super) fn start(cx: &ClusterContext<'_>, catalog: &Catalog, names: &[QualifiedName]) -> Result<Execution> {
    let shared = cx.shared;
    let tables: Vec<RelationName> = names.iter().map(|name| cx.relation_name(name)).collect::<Result<_>>()?;
    for name in &tables {
        if catalog.table(name).is_none() {
            let relation_exists = catalog.names().contains_key(name);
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
    let has_blobs = tables.is_empty() || tables.iter().any(|table| table.as_str() == BLOBS_TABLE);
    let events = shared.cluster.maintenance().verify((!tables.is_empty()).then_some(tables));
    let missing_blobs = has_blobs.then(|| blobs::find_missing(shared.clone()).map_ok(VerifyEvent::Finding));
    let events = events.chain(stream::iter(missing_blobs).flatten()).ready_chunks(MAX_BATCH_ROWS);
    let batch_schema = schema.clone();
    let stream = events.map(move |events| {
        let rows: Vec<Row> = events.into_iter().map(|events| events.map(row)).collect::<Result<_>>()?;
        rows::to_batch(&batch_schema, &types, &rows)
    });
    Ok(Execution::Batches { columns: columns.into(), schema, stream: stream.boxed(), tag: "VERIFY" })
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
