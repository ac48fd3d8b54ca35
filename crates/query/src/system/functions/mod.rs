//! The built-in functions that need the catalog or the session. `atoll_sql::catalog` declares their signatures.
//!
//! Invariant: the code for a name serves all overloads of that name. A set-returning function returns an array with one
//! element for each row, unless it reads a slot or the change log.

mod acl_items;
mod auxiliaries;
mod backends;
mod change_log;
mod constants;
mod context;
mod cron;
mod describe;
mod indexes;
mod objects;
mod partition_constraint;
mod partitions;
mod privileges;
mod publications;
mod reference;
pub mod routines;
mod server;
mod session;
mod sizes;
mod slots;
mod standard;
mod statistics;
mod updatable;
mod waiting;

use atoll_model::{Error, Result};
use atoll_ports::spool::SpillSpace;
use atoll_sql::catalog::Function;
pub use atoll_sql::functions::Rows;
use atoll_sql::types::Datum;
pub use context::CallContext;
use context::{Call, Code};

fn lookup(name: &str) -> Option<Code> {
    objects::lookup(name)
        .or_else(|| session::lookup(name))
        .or_else(|| describe::lookup(name))
        .or_else(|| privileges::lookup(name))
        .or_else(|| acl_items::lookup(name))
        .or_else(|| auxiliaries::lookup(name))
        .or_else(|| reference::lookup(name))
        .or_else(|| sizes::lookup(name))
        .or_else(|| updatable::lookup(name))
        .or_else(|| indexes::lookup(name))
        .or_else(|| partitions::lookup(name))
        .or_else(|| publications::lookup(name))
        .or_else(|| server::lookup(name))
        .or_else(|| cron::lookup(name))
        .or_else(|| standard::lookup(name))
        .or_else(|| constants::lookup(name))
}

/// Returns true if [`call`] or a [routine](routines) implements the function.
pub fn exists(function: &Function) -> bool {
    waiting::Operation::named(function.name).is_some()
        || slots::SlotReader::named(function.name).is_some()
        || change_log::LogFunction::named(function.name).is_some()
        || lookup(function.name).is_some()
        || routines::is_routine(function)
}

/// Returns true if a function needs only the catalog, and the state that a shipped call carries.
pub(crate) fn runs_on_any_node(name: &str) -> bool {
    matches!(name, "nextval" | "currval" | "lastval" | "row_address" | "uuidv7" | "current_setting")
        || matches!(name, "inet_client_addr" | "inet_client_port" | "inet_server_addr" | "inet_server_port")
        || matches!(name, "current_user" | "session_user" | "current_schema" | "current_schemas" | "current_database")
        || matches!(name, "pg_trigger_depth" | "pg_backend_pid" | "pg_notify")
        || objects::lookup(name).or_else(|| privileges::lookup(name)).or_else(|| constants::lookup(name)).is_some()
}

/// Runs a function. A strict function must receive no NULL.
///
/// # Errors
/// Those of the function, and 0A000 unless it [`exists`].
pub async fn call(cx: &CallContext<'_>, function: &Function, arguments: &[Datum]) -> Result<Datum> {
    if !runs_on_any_node(function.name) {
        cx.session.require_own_node()?;
    }
    let call = Call { function, arguments };
    let visible = cx.relations.visible_to(cx.identity, cx.session);
    let cx = &match &visible {
        Some((catalog, relations)) => CallContext { catalog, relations: &**relations, ..*cx },
        None => *cx,
    };
    if let Some(operation) = waiting::Operation::named(function.name) {
        return operation.run(cx, &call).await;
    }
    if function.name == "obj_description" && call.argument::<Option<&str>>(1)? == Some("pg_largeobject") {
        let id = call.argument::<u32>(0)?.into();
        let rows = cx.session.query_large_objects("SELECT comment FROM @comments WHERE id = $1", id).await?;
        return Ok(rows.into_iter().flatten().next().unwrap_or_default());
    }
    let unsupported = || Error::unsupported(format!("function {function:?} is not supported"));
    lookup(function.name).ok_or_else(unsupported)?(cx, &call)
}

/// Like [`call`], for a function that returns a set. Each row has one value.
///
/// # Errors
/// As [`call`], and those of a spill file.
pub async fn call_set(
    cx: &CallContext<'_>,
    function: &Function,
    arguments: &[Datum],
    space: &dyn SpillSpace,
) -> Result<Rows> {
    if let Some(reader) = slots::SlotReader::named(function.name) {
        cx.session.require_own_node()?;
        return reader.run(cx, &Call { function, arguments }, space).await;
    }
    if let Some(reader) = change_log::LogFunction::named(function.name) {
        cx.session.require_own_node()?;
        return reader.run(cx, &Call { function, arguments }).await;
    }
    let elements = match call(cx, function, arguments).await? {
        Datum::Array(array) => array.elements().to_vec(),
        _ => Vec::new(),
    };
    Ok(Box::new(elements.into_iter().map(|element| Ok(vec![element]))))
}
