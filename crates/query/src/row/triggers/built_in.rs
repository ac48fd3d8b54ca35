//! The trigger functions of `pg_catalog`.
//!
//! Invariant: they run only as BEFORE ROW triggers, and read no table.

use crate::row::authorized::{Principal, authorize};
use crate::row::bound::plan::RowPlan;
use crate::row::bound::rules::{BoundTrigger, TableRules};
use crate::row::nested::{NestedOptions, run_nested};
use crate::row::state::context::RunContext;
use atoll_model::{Error, ErrorKind, Result, SqlType, TriggerTiming, Value};
use atoll_sql::algebra::Table;
use atoll_sql::catalog::TypeId;
use atoll_sql::eval::RowEvent;
use atoll_sql::syntax::build;
use atoll_sql::types::Datum;
use std::sync::Arc;

const SUPPRESS_REDUNDANT_UPDATES: &str = "suppress_redundant_updates_trigger";
const TSVECTOR_UPDATE_BY_COLUMN: &str = "tsvector_update_trigger_column";

/// The names of the built-in trigger functions.
pub const BUILT_IN_TRIGGER_FUNCTIONS: [&str; 3] =
    [SUPPRESS_REDUNDANT_UPDATES, "tsvector_update_trigger", TSVECTOR_UPDATE_BY_COLUMN];

pub(super) async fn call(
    cx: &RunContext,
    rules: &TableRules,
    trigger: &BoundTrigger,
    name: &str,
    row: RowEvent<'_>,
) -> Result<Option<Vec<Datum>>> {
    let misuse = |rule: &str| Error::new(ErrorKind::TriggerProtocol, format!("{name}: {rule}"));
    let new = row.new.filter(|_| trigger.definition.timing == TriggerTiming::Before);
    let mut new = new.ok_or_else(|| misuse("must be called before insert or update, for each row"))?.to_vec();
    if name == SUPPRESS_REDUNDANT_UPDATES {
        let old = row.old.ok_or_else(|| misuse("must be called on update"))?;
        return Ok((new != old).then_some(new));
    }
    let [target, configuration, sources @ ..] = trigger.definition.arguments.as_slice() else {
        return Err(misuse("arguments must be tsvector_field, ts_config, text_field1, ..."));
    };
    let target = column(row.table, "tsvector ", target, &[TypeId::TSVECTOR], "tsvector")?;
    let source = |name: &String| column(row.table, "", name, &[TypeId::TEXT, TypeId::VARCHAR], "a character");
    let sources = sources.iter().map(source).collect::<Result<Vec<_>>>()?;
    if row.old.is_some() && !sources.iter().any(|source| row.assigned.contains(source)) {
        return Ok(Some(new));
    }
    let plan = trigger.built_in_plan.get_or_init(|| to_tsvector(rules)).as_ref().map_err(Error::clone)?;
    let text = |index: usize| (!new[index].is_null()).then(|| new[index].to_text(&plan.settings));
    let configuration = if name == TSVECTOR_UPDATE_BY_COLUMN {
        text(column(row.table, "configuration ", configuration, &[TypeId::REGCONFIG], "regconfig")?).ok_or_else(
            || {
                let message = format!("configuration column \"{configuration}\" must not be null");
                Error::new(ErrorKind::NullValueNotAllowed, message)
            },
        )?
    } else {
        configuration.clone()
    };
    let document = sources.into_iter().filter_map(text).collect::<Vec<_>>().join(" ");
    let values = [Value::Text(configuration), Value::Text(document)];
    let parameters = plan.parameters(&values, &[SqlType::Text, SqlType::Text], cx.started_at)?;
    let plan = authorize(plan, Principal::Server)?;
    let result = run_nested(plan, cx, &parameters, NestedOptions { is_volatile: false, max_rows: None }).await?;
    new[target] = result.into_first_row()?.into_iter().next().unwrap_or_default();
    Ok(Some(new))
}

fn to_tsvector(rules: &TableRules) -> Result<Arc<RowPlan>> {
    let call = [build::call("to_tsvector", [build::parameter(1), build::parameter(2)])];
    rules.bind(&|context| context.arguments(&call, &[TypeId::TSVECTOR.into()], &[])).map(Arc::new)
}

/// Resolves an argument that names a column of one of the given types.
fn column(table: &Table, role: &str, name: &str, types: &[TypeId], description: &str) -> Result<usize> {
    let missing = || Error::new(ErrorKind::UndefinedColumn, format!("{role}column \"{name}\" does not exist"));
    let index = table.column_index(name).ok_or_else(missing)?;
    if !types.contains(&table.columns[index].ty.id) {
        return Err(Error::new(ErrorKind::DatatypeMismatch, format!("column \"{name}\" is not of {description} type")));
    }
    Ok(index)
}
