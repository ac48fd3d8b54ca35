//! The functions about the installation: its identity, its configuration and the version of its collations.
//!
//! Invariant: all nodes of a cluster report the same system identifier, also after a restart.

use super::context::{Call, CallContext, Code};
use atoll_model::{CollationProvider, DatabaseId, Error, ErrorKind, RelationId, Result};
use atoll_sql::types::{Array, Collation, Datum, TimestampTz};

/// The values of PostgreSQL 15, whose catalogs Atoll presents.
const CONTROL_VERSION: i32 = 1300;
const CATALOG_VERSION: i32 = 202_209_061;
/// The version of the crate `icu_collator_data`, which has the rules of all locales.
const COLLATION_VERSION: &str = "2.4.0";

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "pg_control_system" => control_system,
        "pg_reload_conf" => reload,
        "gateway_region" => |cx, _| Ok(cx.session.regions().local().into()),
        "pg_collation_actual_version" => collation_version,
        "pg_database_collation_actual_version" => database_collation_version,
        _ => return None,
    };
    Some(code)
}

fn control_system(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let identifier = Datum::Int8(cx.session.cluster_id().0.cast_signed());
    let started = cx.session.server_start().map(TimestampTz::from_unix_micros);
    let rows = call.records(vec![vec![CONTROL_VERSION.into(), CATALOG_VERSION.into(), identifier, started.into()]]);
    Ok(rows.get::<&Array>()?.elements()[0].clone())
}

/// No signal is needed: certificates and cluster settings apply when they change, and the rest needs a restart.
fn reload(cx: &CallContext<'_>, _: &Call<'_>) -> Result<Datum> {
    if !cx.session.latest_catalog().security().is_administrator(&cx.identity.current_user) {
        return Err(Error::new(ErrorKind::InsufficientPrivilege, "permission denied for function pg_reload_conf"));
    }
    Ok(true.into())
}

fn collation_version(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    let origin = match cx.catalog.collations().get(&RelationId(oid)) {
        Some(own) => Some((own.provider(), own.locale.as_str())),
        None => Collation::built_in().find(|own| own.0 == oid).map(|own| Collation::origin(own.1)),
    };
    let undefined = || Error::new(ErrorKind::UndefinedObject, format!("collation with OID {oid} does not exist"));
    let version = match origin.ok_or_else(undefined)? {
        (CollationProvider::Builtin, _) => Some("1"),
        (CollationProvider::Libc, locale) if locale == "default" || Collation::is_bytewise_locale(locale) => None,
        _ => Some(COLLATION_VERSION),
    };
    Ok(version.into())
}

fn database_collation_version(cx: &CallContext<'_>, call: &Call<'_>) -> Result<Datum> {
    let oid: u32 = call.argument(0)?;
    let undefined = || Error::new(ErrorKind::UndefinedObject, format!("database with OID {oid} does not exist"));
    let database = cx.catalog.databases().get(&DatabaseId(oid)).ok_or_else(undefined)?;
    let uses_icu = database.icu_locale().is_some() || !Collation::is_bytewise_locale(database.locale_names()[0]);
    Ok(uses_icu.then_some(COLLATION_VERSION).into())
}

#[cfg(test)]
mod tests {
    use super::COLLATION_VERSION;

    #[test]
    fn collation_version_is_that_of_the_linked_data() {
        let entry = format!("name = \"icu_collator_data\"\nversion = \"{COLLATION_VERSION}\"");
        assert!(include_str!("../../../../../Cargo.lock").contains(&entry));
    }
}
