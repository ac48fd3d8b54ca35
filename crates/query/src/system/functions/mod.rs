//! The built-in functions that need the catalog or the session. `atoll_sql::catalog` declares their signatures.
//!
//! Invariant: the code for a name serves all overloads of that name. A set-returning function returns an array with one
//! element for each row.

mod acl_items;
mod backends;
mod constants;
mod describe;
mod indexes;
mod objects;
mod privileges;
pub mod routines;
mod session;
mod sizes;
mod standard;
mod updatable;
mod waiting;

use super::Relations;
use crate::access::{Identity, SessionAccess};
use atoll_model::{Catalog, Error, Result};
use atoll_sql::catalog::{Function, TypeId};
use atoll_sql::types::{Array, Datum, Field, FromDatum, Record, RowType, Settings};
use std::sync::Arc;

/// What the functions can access.
#[derive(Clone, Copy)]
pub struct CallContext<'a> {
    /// The statement's catalog.
    pub catalog: &'a Arc<Catalog>,
    /// The session's user and role.
    pub identity: &'a Identity,
    /// The settings with which values are printed.
    pub settings: &'a Settings,
    /// The session.
    pub session: &'a dyn SessionAccess,
    /// The system tables.
    pub relations: &'a dyn Relations,
}

/// A function with its arguments.
struct Call<'a> {
    function: &'a Function,
    arguments: &'a [Datum],
}

impl<'a> Call<'a> {
    /// Returns an argument as a Rust type. An argument beyond the last one is NULL.
    fn argument<T: FromDatum<'a>>(&self, index: usize) -> Result<T> {
        static NULL: Datum = Datum::Null;
        self.arguments.get(index).unwrap_or(&NULL).get()
    }

    /// Returns true if an optional argument is present and true.
    fn flag(&self, index: usize) -> bool {
        self.arguments.get(index) == Some(&Datum::Bool(true))
    }

    /// Returns the result of a set-returning function with several output parameters.
    fn records(&self, rows: Vec<Vec<Datum>>) -> Datum {
        let fields = self.function.outputs.iter().map(|&(name, ty)| Field { name: name.into(), ty: ty.into() });
        let row_type = Arc::new(RowType::new(fields.collect()));
        let records = rows.into_iter().map(|row| Datum::Record(Record::new(row_type.clone(), row)));
        Array::from_elements(TypeId::RECORD, records.collect()).into()
    }
}

/// The code of a function that never waits.
type Code = fn(&CallContext<'_>, &Call<'_>) -> Result<Datum>;

fn lookup(name: &str) -> Option<Code> {
    objects::lookup(name)
        .or_else(|| session::lookup(name))
        .or_else(|| describe::lookup(name))
        .or_else(|| privileges::lookup(name))
        .or_else(|| acl_items::lookup(name))
        .or_else(|| sizes::lookup(name))
        .or_else(|| updatable::lookup(name))
        .or_else(|| indexes::lookup(name))
        .or_else(|| standard::lookup(name))
        .or_else(|| constants::lookup(name))
}

/// Returns true if [`call`] or a [routine](routines) implements the function.
pub fn exists(function: &Function) -> bool {
    waiting::Operation::named(function.name).is_some()
        || lookup(function.name).is_some()
        || routines::is_routine(function)
}

/// Returns true if a function needs only the catalog, and the state that a shipped call carries.
fn runs_on_any_node(name: &str) -> bool {
    matches!(name, "nextval" | "currval" | "lastval" | "row_address" | "uuidv7" | "current_setting")
        || matches!(name, "current_user" | "session_user" | "current_schema" | "current_schemas" | "current_database")
        || matches!(name, "pg_trigger_depth" | "pg_backend_pid" | "txid_current" | "pg_current_xact_id")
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
    let (call, visible) = (Call { function, arguments }, cx.relations.visible_to(cx.identity));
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
