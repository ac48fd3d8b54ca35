//! The built-in functions that need the catalog or the session.

use super::plan::RowPlan;
use crate::pg::{self, AdvisoryCall, SessionAccess};
use crate::read::{DATABASE, PUBLIC};
use atoll_model::{Error, ErrorKind, NamedObject, RelationId, Result, Sequence};
use atoll_ports::advisory::AdvisoryKey;
use atoll_sql::catalog::Function;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::Datum;
use std::time::Duration;

/// The names of the functions, apart from those for advisory locks.
#[rustfmt::skip]
const NAMES: &[&str] = &[
    "current_database", "current_schema", "current_setting", "current_user", "currval", "lastval", "nextval",
    "pg_backend_pid", "pg_is_in_recovery", "pg_sleep", "regclass", "regclassin", "session_user", "set_config", "setval",
    "txid_current", "version",
];

pub(super) fn exists(function: &Function) -> bool {
    NAMES.contains(&function.name) || pg::ADVISORY_FUNCTIONS.contains(&function.name)
}

pub(super) async fn call(
    plan: &RowPlan,
    session: &dyn SessionAccess,
    function: &Function,
    arguments: &[Datum],
) -> Result<Datum> {
    let is_true = |index: usize| arguments.get(index) == Some(&Datum::Bool(true));
    Ok(match (function.name, arguments) {
        ("current_database", _) => DATABASE.into(),
        ("current_schema", _) => PUBLIC.into(),
        ("current_user", _) => (*plan.identity.current_user).into(),
        ("session_user", _) => (*plan.identity.session_user).into(),
        ("version", _) => pg::VERSION.into(),
        ("pg_backend_pid", _) => session.process_id().into(),
        ("pg_is_in_recovery", _) => false.into(),
        ("txid_current", _) => session.transaction_id().cast_signed().into(),
        ("current_setting", [name, ..]) => {
            let name = name.get::<&str>()?.to_lowercase();
            let message = || format!("unrecognized configuration parameter \"{name}\"");
            match session.setting(&name) {
                None if !is_true(1) => return Err(Error::new(ErrorKind::UndefinedObject, message())),
                value => value.into(),
            }
        }
        ("set_config", [Datum::Text(name), Datum::Text(value), _]) => {
            session.set_setting(&name.to_lowercase(), value, is_true(2))?.into()
        }
        ("set_config", _) => return Err(Error::unsupported("set_config with NULL is not supported").hint("Use RESET.")),
        ("regclass" | "regclassin", [name]) => relation(plan, name.get()?)?,
        ("nextval", [id]) => session.advance_sequence(sequence(plan, id)?).await?.into(),
        ("currval", [id]) => session.current_value(sequence(plan, id)?)?.into(),
        ("lastval", _) => session.last_value()?.into(),
        ("setval", [id, value, rest @ ..]) => {
            session.position_sequence(sequence(plan, id)?, value.get()?, rest.is_empty() || is_true(2)).await?;
            value.clone()
        }
        ("pg_sleep", [seconds]) => {
            if let Some(seconds) = Some(seconds.get::<f64>()?).filter(|seconds| *seconds > 0.0) {
                tokio::time::sleep(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)).await;
            }
            Datum::Void
        }
        _ => {
            let succeeded = session.advisory(advisory_call(function.name, arguments)?).await?;
            if function.result == atoll_sql::catalog::TypeId::VOID { Datum::Void } else { succeeded.into() }
        }
    })
}

fn advisory_call(name: &str, arguments: &[Datum]) -> Result<AdvisoryCall> {
    let key = match arguments {
        [key] => AdvisoryKey::One(key.get()?),
        [first, second] => AdvisoryKey::Two(first.get()?, second.get()?),
        _ => return Ok(AdvisoryCall::UnlockAll),
    };
    Ok(AdvisoryCall::of_function(name, key))
}

/// Returns the `regclass` value of a table, view or sequence, given by its name or its object ID.
fn relation(plan: &RowPlan, text: &str) -> Result<Datum> {
    let name = pg::unqualified_name(text);
    let id_of = |object: &NamedObject| match object {
        NamedObject::Table(id) | NamedObject::View(id) | NamedObject::Sequence(id) => Some(id.0),
        _ => None,
    };
    let found = match text.parse::<u32>() {
        Ok(oid) => plan.catalog.names.iter().find(|(_, object)| id_of(object) == Some(oid)),
        Err(_) => plan.catalog.names.get_key_value(&name),
    };
    match found.map(|(name, object)| (name, id_of(object))) {
        Some((name, Some(oid))) => Ok(Datum::NamedOid(oid, quote_identifier(name).into())),
        None if !name.starts_with("pg_") && text.parse::<u32>().is_err() => {
            Err(Error::new(ErrorKind::UndefinedTable, format!("relation \"{name}\" does not exist")))
        }
        _ => Err(Error::unsupported(format!("regclass value \"{text}\" is not supported in this statement"))),
    }
}

fn sequence<'p>(plan: &'p RowPlan, id: &Datum) -> Result<&'p Sequence> {
    plan.catalog.sequences.get(&RelationId(id.get()?)).map(|sequence| &**sequence).ok_or_else(|| {
        Error::new(ErrorKind::WrongObjectType, format!("\"{}\" is not a sequence", id.to_text(&plan.settings)))
    })
}
