//! The functions that read or change the state of the session without waiting.

use super::context::{Call, CallContext, Code};
use super::objects;
use crate::access::check_reads_setting;
use crate::names::{PG_TEMP, SearchPath};
use crate::system::settings;
use crate::uuids;
use atoll_model::{Error, ErrorKind, Result, SchemaId, unicode};
use atoll_sql::catalog::TypeId;
use atoll_sql::types::{Array, Datum, Inet, TimestampTz, Uuid};
use std::net::SocketAddr;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "current_user" | "getpgusername" => |cx, _| Ok(Datum::from(&*cx.identity.current_user)),
        "session_user" => |cx, _| Ok(Datum::from(&*cx.identity.session_user)),
        "current_schemas" => {
            |cx, call| Ok(Array::from_elements(TypeId::NAME, current_schemas(cx, call.flag(0))).into())
        }
        "current_schema" => |cx, _| Ok(current_schemas(cx, false).into_iter().next().unwrap_or(Datum::Null)),
        "current_database" => |cx, _| Ok(cx.catalog.databases().name_of(cx.identity.database).into()),
        "pg_my_temp_schema" => |cx, _| Ok(Datum::Oid(temporary_schema(cx).map_or(0, |schema| schema.0))),
        "pg_is_other_temp_schema" => |cx, call| {
            let schema = SchemaId(call.argument(0)?);
            Ok(Datum::Bool(cx.catalog.schemas().is_temporary(schema) && temporary_schema(cx) != Some(schema)))
        },
        "row_address" => |_, call| crate::row_address::of(call.argument(0)?).map(Datum::from),
        "full_address" => |cx, call| cx.session.short_addresses()?.expand(call.argument(0)?),
        "cursor_address" => {
            |cx, call| cx.session.cursor_address(call.argument(0)?, atoll_model::RelationId(call.argument(1)?))
        }
        "inet_client_addr" => |cx, _| cx.session.addresses().map_or(Ok(Datum::Null), |ends| inet(ends.client)),
        "inet_server_addr" => |cx, _| cx.session.addresses().map_or(Ok(Datum::Null), |ends| inet(ends.server)),
        "inet_client_port" => |cx, _| Ok(cx.session.addresses().map(|ends| i32::from(ends.client.port())).into()),
        "inet_server_port" => |cx, _| Ok(cx.session.addresses().map(|ends| i32::from(ends.server.port())).into()),
        "pg_trigger_depth" => |cx, _| Ok(Datum::Int4(cx.session.trigger_depth() as i32)),
        "row_security_active" => |cx, call| {
            let table = atoll_model::RelationId(objects::relation(cx, call.argument(0)?)?);
            Ok(cx.catalog.security().is_row_security_active(table, &cx.identity.current_user).into())
        },
        "pg_backend_pid" => |cx, _| Ok(cx.session.process_id().into()),
        "current_query" => |cx, _| Ok(cx.session.current_query().as_deref().into()),
        "pg_client_encoding" => |cx, _| Ok(cx.session.setting("client_encoding").into()),
        // A server reads its configuration only when it starts.
        "pg_postmaster_start_time" | "pg_conf_load_time" => {
            |cx, _| Ok(cx.session.server_start().map(TimestampTz::from_unix_micros).into())
        }
        "pg_notify" => notify,
        "pg_listening_channels" => |cx, _| {
            let names = cx.session.mailbox().channel_names().into_iter().map(Datum::from);
            Ok(Array::from_elements(TypeId::TEXT, names.collect()).into())
        },
        "pg_notification_queue_usage" => |cx, _| Ok(Datum::Float8(cx.session.mailbox().usage())),
        "current_setting" => current_setting,
        "pg_show_all_settings" => |cx, call| Ok(call.records(settings::rows(cx.session, &cx.identity.current_user))),
        "set_config" => set_config,
        "set_limit" => |cx, call| {
            let limit: f32 = call.argument(0)?;
            cx.session
                .set_setting("pg_trgm.similarity_threshold", Some(&limit.to_string()), false)
                .map(|_| limit.into())
        },
        "currval" => |cx, call| cx.session.current_value(objects::sequence(cx, call.argument(0)?)?).map(Datum::Int8),
        "lastval" => |cx, _| cx.session.last_value().map(Datum::Int8),
        "uuidv7" => |_, _| Ok(Uuid(uuids::next().into_bytes()).into()),
        "pg_stat_statements_reset" => |cx, _| cx.session.reset_statement_stats().map(|()| Datum::Void),
        "clear_cache" => |cx, _| cx.session.clear_cache().map(|()| Datum::from("")),
        _ => return None,
    };
    Some(code)
}

fn inet(address: SocketAddr) -> Result<Datum> {
    Inet::parse(&address.ip().to_canonical().to_string(), false).map(Datum::Inet)
}

fn temporary_schema(cx: &CallContext<'_>) -> Option<SchemaId> {
    SearchPath::new(cx.catalog, cx.identity).temporary_schema()
}

fn current_schemas(cx: &CallContext<'_>, includes_implicit: bool) -> Vec<Datum> {
    let path = SearchPath::new(cx.catalog, cx.identity);
    let mut names: Vec<&str> = path.names().iter().map(|name| &**name).collect();
    let implicit = usize::from(path.temporary_schema().is_some() && !cx.identity.search_path.contains(PG_TEMP));
    if !includes_implicit {
        names.drain(..implicit);
    } else if !names.contains(&"pg_catalog") {
        names.insert(implicit, "pg_catalog");
    }
    names.into_iter().map(Datum::from).collect()
}

fn notify(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let text = |index| call.argument::<Option<&str>>(index).map(Option::unwrap_or_default);
    cx.session.notify(text(0)?, text(1)?).map(|()| Datum::Void)
}

fn current_setting(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let name = unicode::to_lowercase(call.argument::<&str>(0)?);
    check_reads_setting(cx.catalog, &cx.identity.current_user, &name)?;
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
    cx.session.set_setting(&unicode::to_lowercase(name), call.argument(1)?, call.flag(2)).map(Datum::from)
}
