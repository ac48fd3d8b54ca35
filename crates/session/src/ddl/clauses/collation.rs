//! Binds CREATE COLLATION, the locale of a database, and the COLLATE clauses of definitions.
//!
//! Invariant: a collation uses ICU or compares bytewise. The operating system's locales could differ between nodes.

use super::options;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    CatalogCommand, Collation, CollationProvider, CollationRef, DatabaseLocale, Error, ErrorKind, RelationId,
    RelationName, Result,
};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{OptionValue, QualifiedName, StorageOption};
use atoll_sql::types::Collation as Rules;
use std::collections::BTreeMap;

/// Resolves the COLLATE clause for a value of type `ty`. Returns `None` for the default collation.
/// A bytewise collation is ignored for a type that has no collations.
pub(crate) fn resolve(binder: &Binder<'_>, name: Option<&QualifiedName>, ty: TypeId) -> Result<Option<CollationRef>> {
    let Some(name) = name else { return Ok(None) };
    if !ty.info().collatable {
        if name.name == "default" || name.name == "ucs_basic" || Rules::is_bytewise_locale(&name.name) {
            return Ok(None);
        }
        return Err(Error::new(ErrorKind::DatatypeMismatch, format!("collations are not supported by type {ty}")));
    }
    let bare = name.name.as_str();
    if name.qualifiers.last().is_none_or(|schema| schema == "pg_catalog") {
        let standard = Rules::named(bare).map(|_| bare).or(Rules::is_bytewise_locale(bare).then_some("C"));
        if let Some(standard) = standard {
            return Ok((standard != "default").then(|| CollationRef::BuiltIn(standard.to_owned())));
        }
    }
    let mut schemas = binder.schemas_for(name)?.into_iter();
    let found = schemas.find_map(|schema| binder.catalog.collations().named(&RelationName::new(schema, bare)));
    found.map(|collation| Some(CollationRef::Defined(collation.id))).ok_or_else(|| Rules::undefined(bare))
}

/// Returns true if the default collation of the current database does not compare bytewise.
pub(crate) fn has_icu_default(binder: &Binder<'_>) -> bool {
    binder.catalog.databases().default_order(binder.identity.database).is_some()
}

/// Resolves the locale options of CREATE DATABASE. Returns `None` for `C`.
pub(crate) fn database_locale(options: &BTreeMap<&str, String>) -> Result<Option<DatabaseLocale>> {
    let get = |name: &str| options.get(name).or(options.get("locale")).cloned();
    let [collate, ctype] = ["lc_collate", "lc_ctype"].map(|name| get(name).unwrap_or_else(|| "C".to_owned()));
    let provider = options.get("locale_provider").map_or("libc".to_owned(), |name| name.to_ascii_lowercase());
    for (option, name) in [("icu_locale", "ICU"), ("builtin_locale", "builtin")] {
        if options.contains_key(option) && !provider.eq_ignore_ascii_case(name) {
            return Err(invalid(format!("{name} locale cannot be specified unless locale provider is {name}")));
        }
    }
    let order = match provider.as_str() {
        "icu" => {
            let locale =
                get("icu_locale").ok_or_else(|| options::invalid("ICU locale must be specified".to_owned()))?;
            Rules::check_locale(&locale)?;
            Some(locale)
        }
        "libc" => match (icu_equivalent(&collate)?, icu_equivalent(&ctype)?) {
            (None, None) => return Ok(None),
            (order, _) => order,
        },
        "builtin" if get("builtin_locale").is_some_and(|name| Rules::is_bytewise_locale(&name)) => return Ok(None),
        "builtin" => return Err(Error::unsupported("provider builtin supports only the locales C and C.UTF-8")),
        other => return Err(invalid(format!("unrecognized locale provider: {other}"))),
    };
    Ok(Some(DatabaseLocale { collate, ctype, icu: provider == "icu", order }))
}

/// Returns the ICU locale that stands for a locale such as `en_US.UTF-8`, or `None` if that compares bytewise.
fn icu_equivalent(name: &str) -> Result<Option<String>> {
    if Rules::is_bytewise_locale(name) {
        return Ok(None);
    }
    let (language, encoding) = name.split_once('.').unwrap_or((name, "utf8"));
    let tag = language.replace('_', "-");
    let is_known = tag.split_once('-').is_some_and(|(first, _)| Rules::named(&format!("{first}-x-icu")).is_some());
    // As in Debian's C library, spaces, punctuation and symbols only break ties.
    let locale = format!("{tag}-u-ka-shifted-kv-symbol");
    if !is_known || Rules::check_locale(&locale).is_err() {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("invalid locale name: \"{name}\"")));
    }
    if !encoding.replace('-', "").eq_ignore_ascii_case("utf8") {
        return Err(options::invalid(format!("encoding \"UTF8\" does not match locale \"{name}\"")));
    }
    Ok(Some(locale))
}

pub(crate) fn create(
    binder: &Binder<'_>,
    name: &QualifiedName,
    if_not_exists: bool,
    options: &[StorageOption],
) -> Result<BoundDdl> {
    const TAG: &str = "CREATE COLLATION";
    let name = binder.new_name(name)?;
    if if_not_exists && binder.catalog.collations().named(&name).is_some() {
        return Ok(BoundDdl::skipped(TAG, "42710", format!("collation \"{name}\" already exists, skipping")));
    }
    let bytewise =
        Collation { id: RelationId(0), name, icu: false, builtin: false, locale: "C".into(), deterministic: true };
    let collation = match options {
        [StorageOption { name, value: Some(source), .. }] if name == "from" => copy(binder, source, bytewise)?,
        _ => define(options, bytewise)?,
    };
    Ok(BoundDdl::single(TAG, CatalogCommand::CreateCollation(collation)))
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidObjectDefinition, message.into())
}

fn copy(binder: &Binder<'_>, source: &OptionValue, bytewise: Collation) -> Result<Collation> {
    let source = match source {
        OptionValue::String(name) => build::name(name),
        OptionValue::Type(ty) => ty.name.clone(),
        _ => return Err(Error::new(ErrorKind::Syntax, "argument of from must be a name")),
    };
    Ok(match resolve(binder, Some(&source), TypeId::TEXT)? {
        None => return Err(invalid("collation \"default\" cannot be copied")),
        Some(CollationRef::Defined(id)) => {
            Collation { name: bytewise.name, ..(*binder.catalog.collations()[&id]).clone() }
        }
        Some(CollationRef::BuiltIn(name)) => match Rules::origin(&name) {
            (CollationProvider::Builtin, locale) => Collation { builtin: true, locale: locale.to_owned(), ..bytewise },
            (CollationProvider::Icu, locale) => Collation { icu: true, locale: locale.to_owned(), ..bytewise },
            (CollationProvider::Libc, _) => bytewise,
        },
    })
}

fn define(written: &[StorageOption], bytewise: Collation) -> Result<Collation> {
    const ATTRIBUTES: [&str; 7] = ["from", "locale", "lc_collate", "lc_ctype", "provider", "deterministic", "version"];
    let values: BTreeMap<String, String> = options::pairs(written).into_iter().collect();
    let get = |name: &str| values.get(name).map(String::as_str);
    if get("rules").is_some() {
        return Err(Error::unsupported("collation attribute \"rules\" is not supported"));
    }
    if let Some(other) = values.keys().find(|name| !ATTRIBUTES.contains(&name.as_str())) {
        return Err(Error::new(ErrorKind::Syntax, format!("collation attribute \"{other}\" not recognized")));
    }
    let has_two_locales = get("locale").and(get("lc_collate").or(get("lc_ctype"))).is_some();
    if values.len() < written.len() || get("from").is_some() || has_two_locales {
        return Err(Error::new(ErrorKind::Syntax, "conflicting or redundant options"));
    }
    let locale = |name: &str| {
        get("locale").or(get(name)).ok_or_else(|| invalid(format!("parameter \"{name}\" must be specified")))
    };
    let deterministic = options::parse_boolean("deterministic", get("deterministic").unwrap_or("true"))?;
    match get("provider").unwrap_or("libc").to_ascii_lowercase().as_str() {
        "icu" => {
            let locale = locale("locale")?.to_owned();
            Rules::check_locale(&locale).map(|()| Collation { icu: true, locale, deterministic, ..bytewise })
        }
        "libc" | "builtin" if !deterministic => {
            Err(Error::unsupported("nondeterministic collations not supported with this provider"))
        }
        "libc" => {
            let locales = [locale("lc_collate")?, locale("lc_ctype")?];
            match locales.into_iter().find(|locale| !Rules::is_bytewise_locale(locale)) {
                Some(other) => {
                    Err(Error::unsupported(format!("locale \"{other}\" is not supported with provider libc"))
                        .hint("Use provider = icu."))
                }
                None => Ok(Collation { locale: locales[0].to_owned(), ..bytewise }),
            }
        }
        "builtin" => match locale("locale")? {
            "C.UTF8" => Ok(Collation { builtin: true, locale: "C.UTF-8".to_owned(), ..bytewise }),
            locale @ ("C" | "C.UTF-8" | Rules::UNICODE_FAST) => {
                Ok(Collation { builtin: true, locale: locale.to_owned(), ..bytewise })
            }
            other => {
                let message = format!("invalid locale name \"{other}\" for builtin provider");
                Err(Error::new(ErrorKind::WrongObjectType, message))
            }
        },
        other => Err(invalid(format!("unrecognized collation provider: {other}"))),
    }
}
