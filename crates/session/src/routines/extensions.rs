//! `pg_extension_config_dump` and `pg_extension_update_paths`.

use crate::commands::extension_members;
use crate::statement::StatementContext;
use atoll_model::{Error, RelationId, Result};
use atoll_query::packages::Package;
use atoll_query::row::ValueSpool;
use atoll_sql::algebra::Routine;
use atoll_sql::types::{Datum, Record};

/// Runs one of the functions. No argument is NULL.
pub(super) async fn call(cx: &StatementContext, routine: &Routine, arguments: &[Datum]) -> Result<ValueSpool> {
    cx.txn.require_own_node()?;
    if let [table, condition] = arguments {
        let table = RelationId(table.get::<u32>()?);
        extension_members::mark_for_dump(cx, table, condition.get::<&str>()?).await?;
        return Ok(ValueSpool::of(vec![Datum::Void]));
    }
    let package = Package::find(&*cx.shared.cluster.monitor(), arguments[0].get::<&str>()?).await?;
    let columns = routine.result.row.as_ref().ok_or_else(|| Error::internal("update paths have no columns"))?;
    let run = cx.run_context();
    let versions = package.versions.all();
    let mut rows = ValueSpool::default();
    for source in &versions {
        tokio::task::yield_now().await;
        run.interrupt.check()?;
        for target in versions.iter().filter(|target| *target != source) {
            let path = package.versions.update_path(source, target).map(|path| Datum::from(path.join("--")));
            let values = vec![Datum::from(*source), Datum::from(*target), path.unwrap_or(Datum::Null)];
            rows.push(Datum::Record(Record::new(columns.clone(), values)), &run)?;
        }
    }
    Ok(rows)
}
