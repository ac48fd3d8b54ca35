//! The functions that describe the system tables and the settings themselves.
//!
//! Invariant: they report PostgreSQL's facts, but only about tables and settings that Atoll has.

use super::context::{Call, CallContext, Code};
use super::objects;
use atoll_model::Result;
use atoll_sql::catalog::{TypeId, reference};
use atoll_sql::types::{Array, Datum};

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_get_catalog_foreign_keys" => foreign_keys,
        "pg_settings_get_flags" => setting_flags,
        _ => return None,
    };
    Some(code)
}

fn foreign_keys(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let table = |name: &str| Some(objects::named(cx, TypeId::REGCLASS, cx.relations.system_oid("pg_catalog", name)?));
    let rows = reference::foreign_keys().filter_map(|key| {
        let from = table(key.from.0)?;
        let to = table(key.to.0)?;
        Some(vec![from, texts(&key.from.1), to, texts(&key.to.1), key.is_array.into(), key.is_optional.into()])
    });
    Ok(call.records(rows.collect()))
}

fn setting_flags(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let name: &str = call.argument(0)?;
    if cx.session.settings().iter().any(|built_in| built_in.name.eq_ignore_ascii_case(name)) {
        return Ok(texts(&reference::setting_flags(name)));
    }
    // These are the flags of a custom setting.
    Ok(cx.session.setting(name).map_or(Datum::Null, |_| texts(&["NO_SHOW_ALL", "NOT_IN_SAMPLE"])))
}

fn texts(items: &[&str]) -> Datum {
    Array::from_elements(TypeId::TEXT, items.iter().copied().map(Datum::from).collect()).into()
}
