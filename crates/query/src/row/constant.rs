//! Evaluates the constants of a definition, such as the bounds of a fragment.
//!
//! Invariant: evaluating a constant has no effects and does not wait.

use super::rewrites::rounding;
use crate::access::{Identity, SessionAccess};
use crate::datums;
use crate::interrupt::{DetachedEnvironment, Interrupt};
use crate::schema::{CatalogSchema, Definitions};
use crate::system::functions::{self, CallContext};
use crate::user_types::ColumnType;
use atoll_model::{Error, Result, SqlType, Value, clock};
use atoll_sql::algebra::Expr;
use atoll_sql::bind::Context;
use atoll_sql::eval::{self, Constants};
use atoll_sql::functions::Environment;
use atoll_sql::syntax::tree;
use atoll_sql::types::{Settings, TimestampTz};
use futures::FutureExt;

/// Evaluates an expression as for an assignment to a column of type `ty`.
///
/// # Errors
/// Those of binding and evaluating the expression, without a position. 0A000 for a function that needs the session, if
/// there is none or the function is volatile.
pub fn evaluate_constant(
    expr: &tree::Expr,
    ty: &SqlType,
    definitions: &Definitions,
    identity: &Identity,
    session: Option<&dyn SessionAccess>,
    interrupt: &Interrupt,
) -> Result<Value> {
    evaluate_for_column(expr, &ColumnType::plain(ty)?, definitions, identity, session, interrupt)
}

/// Like [`evaluate_constant`], for a column that may have a declared type.
pub fn evaluate_for_column(
    expr: &tree::Expr,
    column: &ColumnType,
    definitions: &Definitions,
    identity: &Identity,
    session: Option<&dyn SessionAccess>,
    interrupt: &Interrupt,
) -> Result<Value> {
    let now = TimestampTz::from_unix_micros(session.map_or_else(clock::now, |session| session.transaction_start()));
    let environment =
        DetachedEnvironment::new(Settings { now, ..Settings::with_zone(&identity.zone) }, clock::now(), interrupt);
    let settings = environment.settings();
    let ty = &column.stored;
    let context = Context { schema: &CatalogSchema::new(definitions, identity), settings, text: "" };
    let plan = context.value(expr, &column.ty).map_err(Error::without_position)?;
    let mut value = Expr::default();
    plan.root.walk_exprs(&mut |bound| value = bound.clone());
    rounding::round_value(&mut value, ty)?;
    if let Some(session) = session {
        let cx = CallContext { catalog: definitions.catalog(), identity, settings, session, relations: definitions };
        let constants = Constants {
            parameters: &[],
            environment: &environment,
            session: &|function, arguments| functions::call(&cx, function, arguments).now_or_never()?.ok(),
        };
        constants.fold(&mut value);
    }
    datums::to_stored(&eval::evaluate_constant(&value, &[], &environment)?, ty)
}
