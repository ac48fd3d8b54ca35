//! The functions that read or change the state of the session without waiting.

use super::{Call, CallContext, Code, objects};
use crate::names::PUBLIC;
use crate::system::settings;
use crate::uuids;
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum, Uuid};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "current_user" => |cx, _| Ok(Datum::from(&*cx.identity.current_user)),
        "session_user" => |cx, _| Ok(Datum::from(&*cx.identity.session_user)),
        "current_schemas" => |_, call| Ok(current_schemas(call.flag(0))),
        "pg_backend_pid" => |cx, _| Ok(cx.session.process_id().into()),
        "pg_cancel_backend" => |cx, call| cx.session.cancel(call.argument(0)?).map(Datum::Bool),
        "txid_current" | "pg_current_xact_id" => |cx, _| Ok(cx.session.transaction_id().cast_signed().into()),
        "pg_client_encoding" => |cx, _| Ok(cx.session.setting("client_encoding").into()),
        "current_setting" => current_setting,
        "pg_show_all_settings" => |cx, call| Ok(call.records(settings::rows(cx.session))),
        "set_config" => set_config,
        "currval" => |cx, call| cx.session.current_value(objects::sequence(cx, call.argument(0)?)?).map(Datum::Int8),
        "lastval" => |cx, _| cx.session.last_value().map(Datum::Int8),
        "uuidv7" => |_, _| Ok(Uuid(uuids::next().into_bytes()).into()),
        "pg_stat_statements_reset" => |cx, _| cx.session.reset_statement_stats().map(|()| Datum::Void),
        "clear_cache" => |cx, _| cx.session.clear_cache().map(|()| Datum::from("")),
        _ => return None,
    };
    Some(code)
}

fn current_schemas(includes_implicit: bool) -> Datum {
    let names = includes_implicit.then_some("pg_catalog").into_iter().chain([PUBLIC]);
    Array::from_elements(TypeId::NAME, names.map(Datum::from).collect()).into()
}

fn current_setting(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let name = call.argument::<&str>(0)?.to_lowercase();
    match cx.session.setting(&name) {
        None if !call.flag(1) => {
            Err(Error::new(ErrorKind::UndefinedObject, format!("unrecognized configuration parameter \"{name}\"")))
        }
        value => Ok(value.into()),
    }
}

fn set_config(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let Some(name) = call.argument::<Option<&str>>(0)? else {
        return Err(Error::new(ErrorKind::NullValueNotAllowed, "SET requires parameter name"));
    };
    cx.session.set_setting(&name.to_lowercase(), call.argument(1)?, call.flag(2)).map(Datum::from)
}
