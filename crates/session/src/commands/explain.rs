//! EXPLAIN, of a query or a change, or of the query within CREATE TABLE AS or DECLARE.
//!
//! Invariant: only ANALYZE has effects. It creates the table of CREATE TABLE AS, but no cursor.

use super::{materialized, temporary};
use crate::statement::StatementContext;
use atoll_model::{Result, SiteId, SqlType, Value};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::read::ExplainOptions;
use atoll_query::row::{self, AuthorizedPlan, ClientRoutes, Explained, ExplainedCommand, RunContext};
use atoll_sql::syntax::tree::{CreateTable, ObjectKind, Statement, UtilityOption};
use atoll_sql::types::Datum;
use futures::FutureExt;

/// Explains a statement that was parsed from `text`. `plan` is that of its query, if it has one.
pub(crate) async fn run(
    cx: &StatementContext,
    options: &[UtilityOption],
    statement: &Statement,
    text: &str,
    plan: Option<AuthorizedPlan<'_>>,
    parameters: &[Datum],
    client: ClientRoutes,
) -> Result<Execution> {
    let options = ExplainOptions::parse(options, cx.settings().explains_internally())?;
    let lines = match (statement, plan) {
        (_, None) if options.json => vec![json_without_plan("Utility Statement")],
        (_, None) => vec!["Utility statements have no plan structure".to_owned()],
        (Statement::CreateTable(create), Some(plan)) => {
            explain_creation(cx, &options, create, text, plan, parameters).await?
        }
        (_, Some(plan)) => {
            let is_cursor = matches!(statement, Statement::DeclareCursor(_));
            let explained = if is_cursor { Explained::Cursor } else { Explained::Statement(client) };
            row::explain(plan, cx.run_context(), parameters, &options, explained).await?
        }
    };
    Ok(result(&options, lines))
}

/// Runs an EXPLAIN ANALYZE that another node has shipped to this host of a group.
pub(crate) async fn analyze_call(
    cx: &StatementContext,
    options: &[UtilityOption],
    plan: AuthorizedPlan<'_>,
    parameters: &[Datum],
    group: SiteId,
) -> Result<Execution> {
    let options = ExplainOptions::parse(options, cx.settings().explains_internally())?;
    let lines = row::explain(plan, cx.run_context(), parameters, &options, Explained::Call(group)).await?;
    Ok(result(&options, lines))
}

fn result(options: &ExplainOptions, lines: Vec<String>) -> Execution {
    let rows = lines.into_iter().map(|line| vec![Value::Text(line)]).collect();
    Execution::Rows { columns: columns(options).into(), rows, tag: "EXPLAIN" }
}

async fn explain_creation<'a>(
    cx: &'a StatementContext,
    options: &'a ExplainOptions,
    create: &'a CreateTable,
    text: &'a str,
    plan: AuthorizedPlan<'a>,
    parameters: &'a [Datum],
) -> Result<Vec<String>> {
    if let Some(name) = temporary::name_of_new_table(cx, create)?
        && materialized::skips_existing(cx, &name, create.if_not_exists)?
    {
        let is_view = create.kind == ObjectKind::MaterializedView;
        let tag = if is_view { "CREATE MATERIALIZED VIEW" } else { "CREATE TABLE AS" };
        return Ok(if options.json { vec![json_without_plan(tag)] } else { vec![] });
    }
    if options.analyze {
        cx.txn.set_reads_announced(false);
    }
    let command: ExplainedCommand<'a> = Box::new(move |run: RunContext| {
        async move { materialized::create_table_as(cx, &run, create, text, plan, parameters).await.map(drop) }.boxed()
    });
    row::explain(plan, cx.run_context(), parameters, options, Explained::Command(command)).await
}

fn json_without_plan(description: &str) -> String {
    format!("[\n  \"{description}\"\n]")
}

/// Returns the CREATE TABLE AS that an EXPLAIN ANALYZE runs, or any other statement itself.
pub(super) fn executed(statement: &Statement) -> &Statement {
    match statement {
        Statement::Explain { options, statement: explained }
            if matches!(&**explained, Statement::CreateTable(create) if create.query.is_some())
                && ExplainOptions::parse(options, false).is_ok_and(|options| options.analyze) =>
        {
            explained
        }
        _ => statement,
    }
}

/// Returns the result column. The internal format keeps the type that it had in earlier releases.
pub(crate) fn columns(options: &ExplainOptions) -> Vec<ResultColumn> {
    vec![ResultColumn::new("QUERY PLAN", if options.json && !options.internal { SqlType::Json } else { SqlType::Text })]
}
