//! Binds the changes of the catalog that CREATE EXTENSION and ALTER EXTENSION … UPDATE make apart from their scripts.
//!
//! Invariant: an extension is recorded before its script runs, so the script finds it in `pg_extension`.

use crate::ddl::clauses::options::invalid;
use crate::ddl::{Binder, BoundDdl};
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, ExtensionVersion, NamespaceCommand, ObjectCommand, ObjectId,
    PRELOADED_EXTENSIONS, Privileges, RelationId, RelationName, Result, Securable,
};
use atoll_ports::cluster::awaits_upgrade;
use atoll_query::access::Identity;
use atoll_query::names::is_system_schema;
use atoll_query::packages::{Control, Origin, Package};
use atoll_sql::catalog::{self, Extension};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CreateExtension, QualifiedName};
use std::sync::Arc;

const TAG: &str = "CREATE EXTENSION";

/// Binds the installation of an extension that exists already, or is built in and has no script.
pub(crate) fn create(binder: &Binder<'_>, create: &CreateExtension) -> Result<BoundDdl> {
    // Such an extension requires no other.
    let CreateExtension { name, if_not_exists, schema, version, cascade: _ } = create;
    if catalog::is_always_installed(name) {
        return Ok(BoundDdl::empty(TAG));
    }
    let database = binder.identity.database;
    let is_preloaded = PRELOADED_EXTENSIONS.contains(&name.as_str());
    if binder.catalog.extension(database, name).is_some() {
        return already_exists(name, *if_not_exists || is_preloaded);
    }
    let Some(extension) = catalog::extension_named(name).filter(|own| own.requires().is_empty()) else {
        return Err(Error::new(
            ErrorKind::SerializationFailure,
            format!("extension \"{name}\" was concurrently dropped"),
        ));
    };
    if extension.name == "cube" {
        check_upgraded(binder)?;
    }
    let privileges =
        binder.catalog.security().privileges_of(&binder.identity.current_user, Securable::Database(database));
    if !privileges.contains(Privileges::CREATE) {
        let error = denied(name, "create", true);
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
    let mut bound = BoundDdl::empty(TAG);
    bound.warning("01000", format!("extension \"{name}\" was not installed: {reason}"));
    bound
}

/// Binds the update of a built-in extension, which has only one version.
pub(crate) fn update(binder: &Binder<'_>, name: &str, version: Option<&str>) -> Result<BoundDdl> {
    const TAG: &str = "ALTER EXTENSION";
    if catalog::is_always_installed(name) {
        return Ok(BoundDdl::empty(TAG));
    }
    let found = binder.catalog.extension(binder.identity.database, name).zip(catalog::extension_named(name));
    let (installed, extension) = found.ok_or_else(|| undefined(name))?;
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

fn already_exists(name: &str, skips: bool) -> Result<BoundDdl> {
    let message = format!("extension \"{name}\" already exists");
    if skips {
        return Ok(BoundDdl::skipped(TAG, "42710", message + ", skipping"));
    }
    Err(Error::new(ErrorKind::DuplicateObject, message))
}

fn undefined(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("extension \"{name}\" does not exist"))
}

fn denied(name: &str, verb: &str, is_trusted: bool) -> Error {
    let requirement = if is_trusted { "have CREATE privilege on current database" } else { "be superuser" };
    Error::new(ErrorKind::InsufficientPrivilege, format!("permission denied to {verb} extension \"{name}\""))
        .hint(format!("Must {requirement} to {verb} this extension."))
}

/// Earlier releases know neither `cube` nor the versions, members and dependents of extensions.
pub(super) fn check_upgraded(binder: &Binder<'_>) -> Result<()> {
    if binder.is_upgraded { Ok(()) } else { Err(awaits_upgrade()) }
}

pub(crate) fn missing_requirement(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("required extension \"{name}\" is not installed"))
}

/// Looks up an extension of the current database.
pub(crate) fn installed(binder: &Binder<'_>, name: &str) -> Result<Arc<atoll_model::Extension>> {
    binder.catalog.extension(binder.identity.database, name).cloned().ok_or_else(|| undefined(name))
}

/// Like [`installed`], and checks that the role may change the extension.
pub(crate) fn owned(binder: &Binder<'_>, name: &str) -> Result<Arc<atoll_model::Extension>> {
    let extension = installed(binder, name)?;
    binder.check_owner(extension.id, "extension", name).map(|()| extension)
}

/// Checks that the role may run the script of a version. Returns true if that must run as a superuser instead.
pub(crate) fn check_may_run(
    catalog: &Catalog,
    identity: &Identity,
    package: &Package,
    control: &Control,
    is_creation: bool,
) -> Result<bool> {
    let role = &*identity.current_user;
    let is_restricted = control.superuser || package.origin == Origin::BuiltIn;
    if !is_restricted || catalog.roles().is_superuser(role) {
        return Ok(false);
    }
    let privileges = catalog.security().privileges_of(role, Securable::Database(identity.database));
    if control.trusted && privileges.contains(Privileges::CREATE) {
        return Ok(control.superuser);
    }
    Err(denied(&package.name, if is_creation { "create" } else { "update" }, control.trusted))
}

/// Returns the name of the schema for a new extension. It exists, unless the control file demands it.
pub(crate) fn target_schema(binder: &Binder<'_>, create: &CreateExtension, control: &Control) -> Result<String> {
    // PostgreSQL records pg_cron in another schema than that of its objects, and dumps name that schema.
    let named = create.schema.as_deref().filter(|_| create.name.as_str() != atoll_query::cron::EXTENSION);
    if let Some(named) = named.filter(|named| !is_system_schema(named)) {
        binder.schema_named(named)?;
    }
    let schemas = binder.catalog.schemas();
    let schema = match (control.schema.as_deref(), named) {
        (Some(fixed), Some(named)) if fixed != named && !create.cascade => {
            let message = format!("extension \"{}\" must be installed in schema \"{fixed}\"", create.name);
            return Err(Error::unsupported(message));
        }
        (Some(schema), _) | (None, Some(schema)) => schema,
        (None, None) => {
            let missing = || Error::new(ErrorKind::InvalidSchema, "no schema has been selected to create in");
            schemas.name_of(binder.path().creation_schema().ok_or_else(missing)?)
        }
    };
    if is_system_schema(schema) || binder.schema_named(schema).is_ok_and(|id| schemas.is_temporary(id)) {
        return Err(Error::unsupported(format!("extensions cannot be installed in schema \"{schema}\"")));
    }
    Ok(schema.to_owned())
}

/// Creates the schema of a new extension, unless it exists. It does not become a member.
pub(crate) fn create_schema(binder: &Binder<'_>, name: &str) -> Result<BoundDdl> {
    let database = binder.identity.database;
    if binder.catalog.schemas().named(database, name).is_some() {
        return Ok(BoundDdl::empty(TAG));
    }
    let owner = binder.identity.current_user.to_string();
    binder.catalog.security().check_privileges(&owner, Securable::Database(database), Privileges::CREATE)?;
    let command = NamespaceCommand::CreateSchema { database, name: name.to_owned(), owner, temporary: None };
    Ok(BoundDdl::single(TAG, CatalogCommand::Namespace(command)))
}

/// Records an extension that has a script. As in PostgreSQL, only that script needs privileges on the schema.
pub(crate) fn register(binder: &Binder<'_>, create: &CreateExtension, schema: &str) -> Result<BoundDdl> {
    if binder.catalog.extension(binder.identity.database, &create.name).is_some() {
        return already_exists(&create.name, create.if_not_exists);
    }
    check_upgraded(binder)?;
    let name = RelationName::new(binder.schema_named(schema)?, create.name.as_str());
    Ok(BoundDdl::single(TAG, CatalogCommand::CreateExtension(name)))
}

/// Gives a new extension the comment of its control file.
pub(crate) fn comment(binder: &Binder<'_>, name: &str, text: &str) -> Result<BoundDdl> {
    let object = ObjectId::Extension(installed(binder, name)?.id);
    Ok(BoundDdl::single(TAG, CatalogCommand::Object(ObjectCommand::Comment { object, text: Some(text.to_owned()) })))
}

/// Records the version whose script is about to run.
pub(crate) fn set_version(binder: &Binder<'_>, name: &str, version: &str, control: &Control) -> Result<BoundDdl> {
    let id = installed(binder, name)?.id;
    let mut requires: Vec<RelationId> = Vec::new();
    let mut no_relocate = Vec::new();
    for required in control.requires.iter().filter(|required| !catalog::is_always_installed(required)) {
        let other = installed(binder, required).map_err(|_| missing_requirement(required))?.id;
        requires.push(other);
        no_relocate.extend(control.no_relocate.contains(required).then_some(other));
    }
    let version =
        ExtensionVersion { name: version.to_owned(), relocatable: control.relocatable, requires, no_relocate };
    Ok(BoundDdl::single(TAG, CatalogCommand::Object(ObjectCommand::SetExtensionVersion(id, version))))
}
