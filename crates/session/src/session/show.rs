//! SHOW, for settings and for the definitions of objects.
//!
//! Invariant: SHOW CREATE is a query of a system table, so it reveals no more than that table does.

use super::block::TransactionBlock;
use crate::settings::{self, Settings};
use atoll_model::{Error, Result, SqlType, Value};
use atoll_ports::session::{Execution, ResultColumn};
use atoll_query::access::check_reads_setting;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{Object, ObjectKind, ObjectName, Phrase, QualifiedName, Query, Select, Target};

/// Returns the result columns of SHOW. `None` stands for ALL.
pub(super) fn columns(name: Option<&str>) -> Vec<ResultColumn> {
    let text = |name: &str| ResultColumn::new(name, SqlType::Text);
    match name {
        None => vec![text("name"), text("setting"), text("description")],
        Some(name) => vec![text(&Settings::display_name(name))],
    }
}

/// Executes SHOW.
pub(super) fn show(block: &mut TransactionBlock, name: Option<&str>) -> Result<Execution> {
    block.apply_clock_changes();
    let options = block.current.txn().map_or_else(|| block.options(), |txn| txn.options());
    let value = |name: &str, stored: &str| {
        let clock_value = settings::clock_setting(name, &block.state.clock, &*block.shared().cluster);
        let local_value = clock_value.or_else(|| block.shared().server_setting(name));
        let local_value = local_value.or_else(|| settings::standby_setting(name, &*block.shared().cluster));
        let user = block.settings().authenticated_user();
        let local_value = local_value.or_else(|| settings::role_limit_setting(name, user, &*block.shared().cluster));
        Value::Text(local_value.unwrap_or_else(|| block.settings().mode(&options, name).unwrap_or(stored).to_owned()))
    };
    let row = |(name, stored): (&str, &str)| {
        vec![Value::Text(name.into()), value(name, stored), Value::Text(settings::description(name).into())]
    };
    let auth = block.authorization(block.catalog());
    let check = |name: &str| check_reads_setting(auth.current(), &block.identity().current_user, name);
    let rows = match name {
        None => block.settings().all().filter(|(name, _)| check(name).is_ok()).map(row).collect(),
        Some(name) => {
            check(name)?;
            vec![vec![value(name, block.settings().get(name)?)]]
        }
    };
    Ok(Execution::Rows { columns: columns(name).into(), rows, tag: "SHOW" })
}

/// Returns the query that SHOW CREATE stands for.
pub(super) fn definition_query(object: &Object) -> Result<Query> {
    let equals = |column: &str, value: &str| build::binary(build::column(column), "=", build::string(value));

    let (table, filter) = match (object.kind, &object.name) {
        (ObjectKind::Table | ObjectKind::View | ObjectKind::Sequence, ObjectName::Plain(name)) => {
            return Ok(relation_query(name));
        }
        (ObjectKind::MaterializedView, ObjectName::Plain(name)) => {
            let oid = build::call("to_regclass", [build::string(&name.to_string())]);
            ("materialized_views", build::binary(build::column("view_id"), "=", oid))
        }
        (ObjectKind::Topic, ObjectName::Plain(name)) => ("topics", equals("name", &name.name)),
        (ObjectKind::Consumer, ObjectName::Plain(name)) => ("consumers", equals("name", &name.name)),
        (_, ObjectName::Endpoint(name)) => {
            ("endpoints", build::and([equals("method", name.method.keywords()), equals("path", &name.path)]))
        }
        (kind, _) => return Err(Error::unsupported(format!("SHOW CREATE {} is not supported", kind.keywords()))),
    };
    Ok(build::select([build::column("definition")], build::table(build::qualified_name("atoll", table)), Some(filter)))
}

/// Returns a query for the statements that define a relation, as one text.
fn relation_query(name: &QualifiedName) -> Query {
    let oid = build::call("regclass", [build::string(&name.to_string())]);
    let script = build::call("string_agg", [build::column("statement"), build::string(";\n")]);
    Query::from(Select {
        targets: vec![Target { expr: script, alias: Some("definition".into()) }],
        from: vec![build::table(build::qualified_name("atoll", "definitions"))],
        filter: Some(build::binary(build::column("relation"), "=", oid)),
        ..Select::default()
    })
}
