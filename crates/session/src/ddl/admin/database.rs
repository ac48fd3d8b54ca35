//! Binds CREATE SCHEMA, the DDL of databases, and the initial settings of roles and databases.
//!
//! Invariant: these statements are authorized here, when they are bound.

use super::roles::{self, role_name};
use super::{cascade, dependents};
use crate::ddl::clauses::collation;
use crate::ddl::{Binder, BoundDdl, plain_name};
use crate::settings::{self, Settings};
use atoll_model::text::parse_bool;
use atoll_model::{
    Catalog, CatalogCommand, Database, DatabaseId, Error, ErrorKind, NamespaceCommand, ObjectId, Privileges,
    RelationId, Result, RoleLimit, Securable, SessionDefault, check_role_is_alterable,
};
use atoll_query::access::Identity;
use atoll_query::names::is_system_schema;
use atoll_sql::syntax::tree::{
    CreateSchema, DatabaseAction, DropObjects, ObjectAction, ObjectKind, Setting, SettingChange, Statement,
    UtilityOption,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// Binds one of these statements. Returns `None` for any other.
pub(crate) fn bind(statement: &Statement, binder: &Binder<'_>) -> Result<Option<BoundDdl>> {
    Ok(Some(match statement {
        Statement::CreateSchema(create) => create_schema(binder, create)?,
        Statement::CreateDatabase { name, options } => create_database(binder, name, options)?,
        Statement::AlterDatabase { name, action } => alter_database(binder, owned_database(binder, name)?, action)?,
        Statement::AlterObject(alter) if alter.object.kind == ObjectKind::Database => {
            rename_or_transfer(binder, owned_database(binder, &plain_name(&alter.object.name)?.name)?, &alter.action)?
        }
        Statement::Drop(drop) if drop.kind == ObjectKind::Database => drop_database(binder, drop)?,
        Statement::AlterRoleSetting { role, database, change } => {
            let role = role.as_ref().map(|role| role_name(role, binder.identity)).transpose()?;
            check_role_setting(binder, role.as_deref(), database.as_deref())?;
            let database = database.as_ref().map(|name| database_named(binder.catalog, name)).transpose()?;
            change_default(binder, "ALTER ROLE", database.map(|database| database.id), role, change)?
        }
        _ => return Ok(None),
    }))
}

fn single(tag: &'static str, command: NamespaceCommand) -> BoundDdl {
    BoundDdl::single(tag, CatalogCommand::Namespace(command))
}

fn denied(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InsufficientPrivilege, message.into())
}

pub(super) fn database_named<'c>(catalog: &'c Catalog, name: &str) -> Result<&'c Database> {
    let missing = || Error::new(ErrorKind::InvalidCatalog, format!("database \"{name}\" does not exist"));
    catalog.databases().named(name).map(|database| &**database).ok_or_else(missing)
}

fn owned_database<'c>(binder: &Binder<'c>, name: &str) -> Result<&'c Database> {
    let database = database_named(binder.catalog, name)?;
    binder.check_owner(RelationId(database.id.0), "database", name).map(|()| database)
}

/// Checks that the current role can become `role`.
pub(super) fn check_member(binder: &Binder<'_>, role: &str) -> Result<()> {
    binder.catalog.roles().require(role)?;
    let is_member = binder.catalog.security().can_set_role(&binder.identity.current_user, role);
    if is_member { Ok(()) } else { Err(denied(format!("must be member of role \"{role}\""))) }
}

fn check_create_db(binder: &Binder<'_>, action: &str) -> Result<()> {
    let role = binder.catalog.roles().require(&binder.identity.current_user)?;
    if role.superuser || role.create_db {
        Ok(())
    } else {
        Err(denied(format!("permission denied to {action} database")))
    }
}

/// Returns the names of a new schema and of its owner.
pub(crate) fn schema_and_owner(create: &CreateSchema, identity: &Identity) -> Result<(String, String)> {
    let owner = create.owner.as_ref().map(|owner| role_name(owner, identity)).transpose()?;
    let owner = owner.unwrap_or_else(|| identity.current_user.to_string());
    Ok((create.name.as_deref().unwrap_or(&owner).to_owned(), owner))
}

fn create_schema(binder: &Binder<'_>, create: &CreateSchema) -> Result<BoundDdl> {
    let (name, owner) = schema_and_owner(create, binder.identity)?;
    let database = binder.identity.database;
    if create.if_not_exists && (is_system_schema(&name) || binder.catalog.schemas().named(database, &name).is_some()) {
        return Ok(BoundDdl::skipped("CREATE SCHEMA", "42P06", format!("schema \"{name}\" already exists, skipping")));
    }
    binder.catalog.security().check_privileges(
        &binder.identity.current_user,
        Securable::Database(database),
        Privileges::CREATE,
    )?;
    check_member(binder, &owner)?;
    Ok(single("CREATE SCHEMA", NamespaceCommand::CreateSchema { database, name, owner, temporary: None }))
}

fn create_database(binder: &Binder<'_>, name: &str, options: &[UtilityOption]) -> Result<BoundDdl> {
    let mut owner = binder.identity.current_user.to_string();
    let mut allows_connections = true;
    let mut connection_limit = None;
    let mut is_template = false;
    let mut locale_options = BTreeMap::new();
    for (option, value) in option_values(options) {
        match option {
            "owner" => owner = value,
            "locale" | "lc_collate" | "lc_ctype" | "locale_provider" | "icu_locale" | "builtin_locale" => {
                locale_options.insert(option, value);
            }
            "allow_connections" => allows_connections = parse_bool(&value)?,
            "is_template" => is_template = parse_bool(&value)?,
            "template" => {}
            "connection_limit" => connection_limit = parse_connection_limit(&value)?,
            _ => check_fixed_option(option, &value)?,
        }
    }
    check_create_db(binder, "create")?;
    check_member(binder, &owner)?;
    let mut locale = collation::database_locale(&locale_options)?;
    if let Some(template) = template_of(binder.catalog, options)? {
        if !template.is_template && binder.check_owner(RelationId(template.id.0), "database", &template.name).is_err() {
            return Err(denied(format!("permission denied to copy database \"{}\"", template.name)));
        }
        if !locale_options.is_empty() && locale != template.locale {
            return Err(Error::invalid_value("new locale is incompatible with the locale of the template database")
                .hint("Use the same locale as in the template database, or use template0 as template."));
        }
        locale.clone_from(&template.locale);
        check_needs_no_temporary_objects(binder, template)?;
    }
    let command = NamespaceCommand::CreateDatabase {
        name: name.into(),
        owner,
        allows_connections,
        connection_limit,
        locale,
        is_template,
    };
    Ok(single("CREATE DATABASE", command))
}

/// Checks that no permanent object of a template depends on a temporary one, which would not be copied.
fn check_needs_no_temporary_objects(binder: &Binder<'_>, template: &Database) -> Result<()> {
    let catalog = binder.catalog;
    let is_permanent = |id: &RelationId| {
        let (_, schema) = catalog.objects().location_of(Securable::Relation(*id));
        schema.is_none_or(|schema| !catalog.schemas().is_temporary(schema))
    };
    let schemas = catalog.schemas().in_database(template.id).filter(|schema| schema.temporary.is_some());
    let members = schemas.flat_map(|schema| dependents::of(binder, &ObjectId::Schema(schema.id)));
    let users = members.flat_map(|member| dependents::of(binder, &member));
    let Some(user) = users.filter_map(|user| user.root()).find(is_permanent) else { return Ok(()) };
    let (kind, name) = catalog.objects().kind_and_name(Securable::Relation(user));
    Err(Error::unsupported(format!("cannot copy database \"{}\"", template.name))
        .detail(format!("Its {kind} \"{name}\" depends on a temporary object.")))
}

/// Returns the database that CREATE DATABASE copies. `template0` and `template1` stand for an empty one.
pub(crate) fn template_of<'c>(catalog: &'c Catalog, options: &[UtilityOption]) -> Result<Option<&'c Database>> {
    let name = option_values(options).find(|(option, _)| *option == "template").map(|(_, name)| name);
    let is_empty = |name: &str| ["template0", "template1"].iter().any(|own| own.eq_ignore_ascii_case(name));
    let Some(name) = name.filter(|name| !is_empty(name)) else { return Ok(None) };
    let missing = || Error::new(ErrorKind::InvalidCatalog, format!("template database \"{name}\" does not exist"));
    catalog.databases().named(&name).map(|database| Some(&**database)).ok_or_else(missing)
}

fn parse_connection_limit(value: &str) -> Result<Option<u32>> {
    let invalid = |_| Error::new(ErrorKind::Syntax, "connection_limit requires an integer value");
    roles::connection_limit(value.parse::<i32>().map_err(invalid)?)
}

/// Returns the options whose value is not DEFAULT.
fn option_values(options: &[UtilityOption]) -> impl Iterator<Item = (&str, String)> {
    options.iter().filter_map(|option| {
        Some((option.name.as_str(), settings::text_of("", std::slice::from_ref(option.value.as_ref()?))))
    })
}

/// Checks an option that has the same effective value for all databases.
fn check_fixed_option(option: &str, value: &str) -> Result<()> {
    let allowed: &[&str] = match option {
        "encoding" => &["utf8", "utf-8", "unicode"],
        "tablespace" => &["pg_default"],
        "strategy" => &["wal_log", "file_copy"],
        "icu_rules" | "collation_version" | "oid" => &[],
        _ => return Err(Error::new(ErrorKind::Syntax, format!("option \"{option}\" not recognized"))),
    };
    if allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(value)) {
        return Ok(());
    }
    Err(Error::unsupported(format!("database option {} = {value} is not supported", option.to_uppercase()))
        .detail("Every database has the encoding UTF8 and the default tablespace."))
}

fn alter_database(binder: &Binder<'_>, database: &Database, action: &DatabaseAction) -> Result<BoundDdl> {
    let mut altered = database.clone();
    match action {
        DatabaseAction::Setting(change) => {
            return change_default(binder, "ALTER DATABASE", Some(database.id), None, change);
        }
        DatabaseAction::Options(options) => {
            if options.iter().any(|option| option.name == "connection_limit" && option.value.is_none()) {
                altered.connection_limit = None;
            }
            for (option, value) in option_values(options) {
                match option {
                    "allow_connections" => altered.allows_connections = parse_bool(&value)?,
                    "is_template" => altered.is_template = parse_bool(&value)?,
                    "connection_limit" => altered.connection_limit = parse_connection_limit(&value)?,
                    _ => check_fixed_option(option, &value)?,
                }
            }
        }
        DatabaseAction::RefreshCollationVersion => {}
    }
    if altered == *database {
        return Ok(BoundDdl::empty("ALTER DATABASE"));
    }
    if !altered.allows_connections && database.id == binder.identity.database {
        return Err(Error::invalid_value("cannot disallow connections for current database"));
    }
    Ok(single("ALTER DATABASE", NamespaceCommand::AlterDatabase(altered)))
}

fn rename_or_transfer(binder: &Binder<'_>, database: &Database, action: &ObjectAction) -> Result<BoundDdl> {
    let command = match action {
        ObjectAction::Rename(_) if database.id == binder.identity.database => {
            return Err(Error::unsupported("current database cannot be renamed"));
        }
        ObjectAction::Rename(name) => {
            check_create_db(binder, "rename")?;
            CatalogCommand::Namespace(NamespaceCommand::AlterDatabase(Database {
                name: name.to_string(),
                ..database.clone()
            }))
        }
        ObjectAction::OwnerTo(owner) => {
            let object = Securable::Database(database.id);
            let owner = role_name(owner, binder.identity)?;
            if binder.catalog.security().owner(object) != owner {
                check_create_db(binder, "change owner of")?;
            }
            CatalogCommand::ChangeOwner { object, owner }
        }
        _ => return Err(Error::unsupported("this form of ALTER DATABASE is not supported")),
    };
    Ok(BoundDdl::single("ALTER DATABASE", command))
}

fn drop_database(binder: &Binder<'_>, drop: &DropObjects) -> Result<BoundDdl> {
    let name = &plain_name(drop.names.first().ok_or_else(|| Error::internal("DROP has no name"))?)?.name;
    if drop.if_exists && binder.catalog.databases().named(name).is_none() {
        return Ok(BoundDdl::skipped(
            "DROP DATABASE",
            "00000",
            format!("database \"{name}\" does not exist, skipping"),
        ));
    }
    let database = owned_database(binder, name)?;
    if database.is_template {
        return Err(Error::new(ErrorKind::WrongObjectType, "cannot drop a template database"));
    }
    let database = database.id;
    if database == binder.identity.database {
        return Err(Error::new(ErrorKind::ObjectInUse, "cannot drop the currently open database"));
    }
    let schemas: Vec<_> =
        binder.catalog.schemas().in_database(database).map(|schema| ObjectId::Schema(schema.id)).collect();
    // The catalog refuses to drop the default database.
    let schemas = if database == DatabaseId::DEFAULT { vec![] } else { schemas };
    let identity = Identity { database, ..binder.identity.clone() };
    let mut bound = drop_silently(&Binder { identity: &identity, ..*binder }, &schemas, "DROP DATABASE")?;
    for table in atoll_model::large_object_tables(database) {
        if binder.catalog.table(&table.name).is_some() {
            bound.cascade(CatalogCommand::DropTable { name: table.name, cascade: false });
        }
    }
    bound.apply(CatalogCommand::Namespace(NamespaceCommand::DropDatabase(database)));
    Ok(bound)
}

/// Drops objects and their dependents, without notices or checks of privileges.
pub(crate) fn drop_silently(binder: &Binder<'_>, objects: &[ObjectId], tag: &'static str) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty(tag);
    cascade::drop_cascade(binder, objects, &mut bound).map(|()| bound)
}

fn check_role_setting(binder: &Binder<'_>, role: Option<&str>, database: Option<&str>) -> Result<()> {
    role.map_or(Ok(()), check_role_is_alterable)?;
    let catalog = binder.catalog;
    let current = binder.catalog.roles().require(&binder.identity.current_user)?;
    match (role.map(|role| catalog.roles().require(role)).transpose()?, database) {
        _ if current.superuser => Ok(()),
        (None, None) => Err(denied("must be superuser to alter settings globally")),
        (None, Some(database)) => owned_database(binder, database).map(drop),
        (Some(role), _) if role.superuser => Err(denied("must be superuser to alter superusers")),
        (Some(role), _)
            if role == current || (current.create_role && !catalog.security().is_protected_role(&role.name)) =>
        {
            Ok(())
        }
        (Some(_), _) => Err(denied("permission denied")),
    }
}

fn change_default(
    binder: &Binder<'_>,
    tag: &'static str,
    database: Option<DatabaseId>,
    role: Option<String>,
    change: &SettingChange,
) -> Result<BoundDdl> {
    let mut probe = Settings::new(Duration::ZERO, true);
    let user = &binder.identity.current_user;
    probe.set_session_user(user, binder.catalog.roles().is_superuser(user));
    let reset = |name: String| NamespaceCommand::ResetDefaults { database, role: role.clone(), name: Some(name) };
    let (name, value) = match change {
        SettingChange::Reset(None) => {
            let mut bound = BoundDdl::empty(tag);
            for default in binder.catalog.session_defaults().iter().filter(|d| d.database == database && d.role == role)
            {
                // As in PostgreSQL, the settings that the user may not change remain.
                if !probe.set(&default.name, None).is_err_and(|e| e.kind() == ErrorKind::InsufficientPrivilege) {
                    bound.apply(CatalogCommand::Namespace(reset(default.name.clone())));
                }
            }
            return Ok(bound);
        }
        SettingChange::Reset(Some(name)) | SettingChange::Set(Setting::Default(name)) => (name, None),
        SettingChange::Set(Setting::Value { name, values }) => (name, Some(settings::text_of(name, values))),
        SettingChange::Set(Setting::FromCurrent(name)) => {
            (name, binder.session.and_then(|session| session.setting(name)))
        }
        SettingChange::Set(_) => {
            return Err(Error::unsupported("this form of SET is not supported for a role or database"));
        }
    };
    // As in PostgreSQL, the configuration need not exist: it may belong to another database.
    let catalog = || binder.definitions.catalog().clone();
    let value = settings::qualified(name, value.as_deref(), binder.identity, catalog).ok().flatten().or(value);
    let value = match RoleLimit::named(name) {
        Some(limit) => settings::check_role_limit(limit, value.as_deref(), probe.is_superuser(), database.is_some())?,
        None => {
            probe.set_initial(name, value.as_deref())?;
            value
        }
    };
    let name = Settings::display_name(name);
    let command = match value {
        Some(value) => NamespaceCommand::SetDefault(SessionDefault { database, role, name, value }),
        None => reset(name),
    };
    Ok(single(tag, command))
}
