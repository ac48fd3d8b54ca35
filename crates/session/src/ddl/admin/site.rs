//! Binds CREATE SITE, ALTER SITE and DROP SITE.
//!
//! Invariant: no error repeats the value of an option, because it may contain a password.

use crate::ddl::clauses::validation;
use crate::ddl::{Binder, BoundDdl, DdlStep, plain_name};
use atoll_model::{BLOBS_TABLE, Catalog, CatalogCommand, Error, ErrorKind, OptionChange, Result, SiteEngine};
use atoll_sql::syntax::tree::{DropObjects, ForeignOption, ForeignOptionChange, ObjectKind, ObjectName, Statement};
use atoll_sql::syntax::{build, quote_literal};
use std::collections::BTreeMap;

/// Binds a statement about sites. Returns `None` for any other statement.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        Statement::CreateSite { name, if_not_exists: true, .. } if has_site(binder.catalog, name) => {
            BoundDdl::skipped("CREATE SITE", "42710", format!("site \"{name}\" already exists, skipping"))
        }
        Statement::CreateSite { name, engine, options, if_not_exists: _ } => {
            create_site(name, engine.as_deref(), options)?
        }
        Statement::AlterSite { name, changes } => {
            let changes = changes.iter().map(option_change).collect();
            BoundDdl::single("ALTER SITE", CatalogCommand::AlterSite { name: name.to_string(), changes })
        }
        Statement::Drop(DropObjects { kind: ObjectKind::Site, names, if_exists, .. }) => {
            drop_sites(names, *if_exists, binder.catalog)?
        }
        _ => return Ok(None),
    }))
}

fn has_site(catalog: &Catalog, name: &str) -> bool {
    catalog.sites().named(name).is_some() || catalog.services().contains_key(name)
}

fn create_site(name: &str, engine: Option<&str>, options: &[ForeignOption]) -> Result<BoundDdl> {
    let engine = match engine.unwrap_or("embedded") {
        "embedded" => SiteEngine::Embedded,
        "postgres" | "postgresql" => SiteEngine::Postgres,
        "mysql" | "mariadb" => SiteEngine::Mysql,
        "quorum" => SiteEngine::Quorum,
        "s3" => SiteEngine::S3,
        "kafka" => SiteEngine::Kafka,
        "redis" | "valkey" => SiteEngine::Redis,
        engine => {
            return Err(Error::invalid_value(format!("unrecognized site engine \"{engine}\""))
                .hint("Valid engines: embedded, postgres, mysql, quorum, kafka, redis, s3."));
        }
    };
    let mut options: BTreeMap<_, _> =
        options.iter().map(|option| (option.name.to_string(), option.value.0.to_string())).collect();
    if matches!(engine, SiteEngine::S3 | SiteEngine::Redis) {
        // The server may be shared, so Atoll reads and deletes only keys under this prefix.
        options.entry("prefix".to_owned()).or_insert_with(|| format!("atoll-{}", uuid::Uuid::new_v4().simple()));
    }
    Ok(BoundDdl::single("CREATE SITE", CatalogCommand::CreateSite { name: name.to_owned(), engine, options }))
}

pub(super) fn option_change(change: &ForeignOptionChange) -> OptionChange {
    match change {
        ForeignOptionChange::Add(option) => OptionChange::Add(option.name.to_string(), option.value.0.to_string()),
        ForeignOptionChange::Set(option) => OptionChange::Set(option.name.to_string(), option.value.0.to_string()),
        ForeignOptionChange::Drop(name) => OptionChange::Drop(name.to_string()),
    }
}

fn drop_sites(names: &[ObjectName], if_exists: bool, catalog: &Catalog) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty("DROP SITE");
    for name in names {
        let name = plain_name(name)?.name.to_string();
        if if_exists && !has_site(catalog, &name) {
            bound.notice("00000", format!("site \"{name}\" does not exist, skipping"));
        } else {
            bound.steps.extend(no_blobs_check(catalog, &name));
            bound.apply(CatalogCommand::DropSite { name });
        }
    }
    Ok(bound)
}

/// Returns a step that checks that `site` stores no blobs.
fn no_blobs_check(catalog: &Catalog, site: &str) -> Option<DdlStep> {
    catalog.table(BLOBS_TABLE)?;
    let error = Error::new(ErrorKind::DependentObjects, format!("cannot drop site \"{site}\" because it stores blobs"))
        .detail(format!("To list them, run SELECT id FROM {BLOBS_TABLE} WHERE site = {}.", quote_literal(site)));
    let is_at_site = build::binary(build::column("site"), "=", build::string(site));
    Some(validation::no_rows(catalog, &BLOBS_TABLE.into(), Some(is_at_site), error))
}
