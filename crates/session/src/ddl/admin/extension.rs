//! Binds CREATE EXTENSION and ALTER EXTENSION … UPDATE.
//!
//! Invariant: only the extensions that are built into Atoll can be installed, and each has one version.

use crate::ddl::clauses::options::invalid;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{CatalogCommand, Error, ErrorKind, PRELOADED_EXTENSIONS, Privileges, Result, Securable};
use atoll_sql::catalog::{self, Extension};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CreateExtension, QualifiedName};

pub(crate) fn create(binder: &Binder<'_>, create: &CreateExtension) -> Result<BoundDdl> {
    const TAG: &str = "CREATE EXTENSION";
    // No extension requires another, so CASCADE has no effect.
    let CreateExtension { name, if_not_exists, schema, version, cascade: _ } = create;
    if catalog::is_always_installed(name) {
        return Ok(BoundDdl::empty(TAG));
    }
    let extension = catalog::extension_named(name).ok_or_else(|| {
        Error::unsupported(format!("extension \"{name}\" is not available"))
            .hint("The view pg_available_extensions lists the extensions that can be installed.")
    })?;
    let database = binder.identity.database;
    let is_preloaded = PRELOADED_EXTENSIONS.contains(&extension.name);
    let privileges =
        binder.catalog.security().privileges_of(&binder.identity.current_user, Securable::Database(database));
    let exists = binder.catalog.extension(database, name).is_some();
    if exists && (*if_not_exists || is_preloaded) {
        return Ok(BoundDdl::skipped(TAG, "42710", format!("extension \"{name}\" already exists, skipping")));
    }
    if !privileges.contains(Privileges::CREATE) {
        let message = format!("permission denied to create extension \"{name}\"");
        let error = Error::new(ErrorKind::InsufficientPrivilege, message)
            .hint("Must have CREATE privilege on current database to create this extension.");
        return if is_preloaded { Ok(not_installed(name, &error)) } else { Err(error) };
    }
    check_version(extension, version.as_deref().filter(|_| !is_preloaded))?;
    if schema.as_deref() == Some("pg_catalog") && !is_preloaded {
        return Err(Error::unsupported("extensions cannot be installed in schema \"pg_catalog\""));
    }
    let qualifiers = schema.iter().filter(|schema| schema.as_str() != "pg_catalog").cloned().collect();
    match binder.new_name(&QualifiedName { qualifiers, ..build::name(name) }) {
        Ok(name) => Ok(BoundDdl::single(TAG, CatalogCommand::CreateExtension(name))),
        Err(error) if is_preloaded => Ok(not_installed(name, &error)),
        Err(error) => Err(error),
    }
}

/// Skips a preloaded extension that cannot be installed. Its most used functions are available nevertheless.
fn not_installed(name: &str, reason: &Error) -> BoundDdl {
    let mut bound = BoundDdl::empty("CREATE EXTENSION");
    bound.warning("01000", format!("extension \"{name}\" was not installed: {reason}"));
    bound
}

pub(crate) fn update(binder: &Binder<'_>, name: &str, version: Option<&str>) -> Result<BoundDdl> {
    const TAG: &str = "ALTER EXTENSION";
    if catalog::is_always_installed(name) {
        return Ok(BoundDdl::empty(TAG));
    }
    let found = binder.catalog.extension(binder.identity.database, name).zip(catalog::extension_named(name));
    let (installed, extension) =
        found.ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("extension \"{name}\" does not exist")))?;
    binder.check_owner(installed.id, "extension", name)?;
    check_version(extension, version)?;
    let message = format!("version \"{}\" of extension \"{name}\" is already installed", extension.version);
    Ok(BoundDdl::skipped(TAG, "00000", message))
}

fn check_version(extension: &Extension, requested: Option<&str>) -> Result<()> {
    let Extension { name, version, .. } = extension;
    let Some(other) = requested.filter(|requested| requested != version) else { return Ok(()) };
    Err(invalid(format!("extension \"{name}\" has no installation script nor update path for version \"{other}\""))
        .detail(format!("Only version \"{version}\" is available.")))
}
