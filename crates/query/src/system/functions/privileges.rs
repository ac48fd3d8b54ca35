//! `has_table_privilege` and related functions, and `pg_has_role`.
//!
//! Invariant: the results agree with the privilege checks on actual statements.

use super::context::{Call, CallContext, Code};
use super::objects;
use crate::system::members::TableEntry;
use crate::system::{acl, definitions};
use atoll_model::{Catalog, ColumnId, DatabaseId, Error, ErrorKind, Privileges, RelationId, Result, Securable};
use atoll_sql::catalog::TypeId;
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::Datum;
use std::sync::Arc;

pub(super) fn lookup(name: &str) -> Option<Code> {
    let code: Code = match name {
        "has_table_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_relation(cx, Privileges::TABLE),
        "has_sequence_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_relation(cx, Privileges::SEQUENCE),
        "has_any_column_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_columns(cx, None),
        "has_column_privilege" => {
            |cx, call| Inquiry::read(cx, call, 3)?.on_columns(cx, call.arguments.iter().nth_back(1))
        }
        "has_schema_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_object(cx, TypeId::REGNAMESPACE),
        "has_type_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_object(cx, TypeId::REGTYPE),
        "has_function_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_object(cx, TypeId::REGPROCEDURE),
        "has_database_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_database(cx.catalog),
        "has_language_privilege" => |cx, call| {
            let all = definitions::LANGUAGES.map(|(oid, name)| (name, oid));
            Inquiry::read(cx, call, 2)?.on_public("language", &all, Privileges::USAGE)
        },
        "has_tablespace_privilege" => |cx, call| {
            let all = definitions::tablespaces(cx.catalog);
            Inquiry::read(cx, call, 2)?.on_public("tablespace", &all, Privileges::CREATE)
        },
        "has_server_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_public("server", &[], Privileges::USAGE),
        "has_foreign_data_wrapper_privilege" => {
            |cx, call| Inquiry::read(cx, call, 2)?.on_public("foreign-data wrapper", &[], Privileges::USAGE)
        }
        "has_parameter_privilege" => |cx, call| Inquiry::read(cx, call, 2)?.on_parameter(),
        "pg_has_role" => |cx, call| Inquiry::read(cx, call, 2)?.on_role(cx.catalog, cx.identity.database),
        _ => return None,
    };
    Some(code)
}

/// The question whether a role has any of several privileges on an object.
struct Inquiry<'a> {
    /// `None` for PUBLIC.
    role: Option<&'a str>,
    /// The name or OID of the object.
    object: &'a Datum,
    /// The privileges, separated by commas.
    privileges: &'a str,
    /// The latest catalog, which has the answer. The statement's catalog only resolves the arguments.
    rights: Arc<Catalog>,
}

impl<'a> Inquiry<'a> {
    /// Reads the arguments of a call. A role may precede the `required` ones, and defaults to the current user.
    fn read(cx: &CallContext<'a>, call: &Call<'a>, required: usize) -> Result<Self> {
        let has_role = call.arguments.len() > required;
        let role = match call.arguments.first().filter(|_| has_role) {
            None => Some(&*cx.identity.current_user),
            Some(Datum::Text(name)) if name.as_str() == "public" => None,
            Some(role) => Some(role_name(cx.catalog, role)?),
        };
        let first = usize::from(has_role);
        let object = call.argument(first)?;
        let privileges = call.argument(first + required - 1)?;
        Ok(Inquiry { role, object, privileges, rights: cx.session.latest_catalog() })
    }

    /// Returns `None` for an object that has been dropped.
    fn has_any(&self, object: Securable, valid: Privileges) -> Result<Option<bool>> {
        let has_any = acl::has_any(&self.rights, self.role, object, valid, self.privileges)?;
        Ok(self.rights.objects().securable(object.key()).map(|_| has_any))
    }

    fn is_superuser(&self) -> bool {
        self.role.is_some_and(|role| self.rights.roles().is_superuser(role))
    }

    /// Returns NULL for an unknown OID.
    fn on_relation(&self, cx: &CallContext<'_>, valid: Privileges) -> Result<Datum> {
        let oid = objects::relation(cx, self.object)?;
        if let Some((_, name)) = cx.relations.system_name(oid) {
            let may_read = acl::may_read_system_table(&self.rights, self.role.unwrap_or_default(), name);
            let granted = if may_read { Privileges::SELECT } else { Privileges::NONE };
            return self.on_system_object(valid, granted);
        }
        // A fragment has the privileges of its table.
        let id = Some(RelationId(oid))
            .filter(|id| cx.catalog.objects().has_relation(*id))
            .or_else(|| cx.catalog.placement().fragment_by_oid(oid).map(|(table, _)| table.id));
        let Some(id) = id else { return Ok(Datum::Null) };
        self.has_any(Securable::Relation(id), valid).map(Datum::from)
    }

    /// Checks one column, which is given by name or number, or else any column. Returns NULL for an unknown number.
    fn on_columns(&self, cx: &CallContext<'_>, column: Option<&Datum>) -> Result<Datum> {
        let oid = objects::relation(cx, self.object)?;
        // A partition has the privileges of its table, but can number the columns differently.
        let entry = TableEntry::find(cx.catalog, oid);
        let id = entry.map_or(RelationId(oid), |entry| entry.table.id);
        let attnum = |column: ColumnId| entry.map_or(Some(column.0.cast_signed()), |entry| entry.attnum(column));
        let mut columns = cx.catalog.objects().securable_columns(id);
        match column {
            _ if columns.is_empty() => return self.on_relation(cx, Privileges::COLUMN),
            Some(Datum::Text(name)) => columns.retain(|(_, other)| *other == name.as_str()),
            Some(number) => columns.retain(|(id, _)| attnum(*id).is_some_and(|own| *number == Datum::Int2(own))),
            None => {}
        }
        if columns.is_empty() {
            let Some(Datum::Text(name)) = column else { return Ok(Datum::Null) };
            let (_, relation) = cx.catalog.objects().kind_and_name(Securable::Relation(id));
            let message = format!("column \"{}\" of relation \"{relation}\" does not exist", name.as_str());
            return Err(Error::new(ErrorKind::UndefinedColumn, message));
        }
        let mut any = false;
        for (column, _) in columns {
            any |= self.has_any(Securable::Column(id, column), Privileges::COLUMN)? == Some(true);
        }
        Ok(Datum::Bool(any))
    }

    /// Checks a schema, type or routine. `kind` is the corresponding alias of `oid`.
    fn on_object(&self, cx: &CallContext<'_>, kind: TypeId) -> Result<Datum> {
        let oid = match self.object {
            Datum::Text(name) if kind == TypeId::REGNAMESPACE => objects::find(cx, kind, &quote_identifier(name))?,
            Datum::Text(name) => objects::find(cx, kind, name)?,
            oid => oid.get()?,
        };
        let valid = match kind {
            TypeId::REGNAMESPACE => Privileges::SCHEMA,
            TypeId::REGTYPE => Privileges::USAGE,
            _ => Privileges::EXECUTE,
        };
        match cx
            .catalog
            .objects()
            .securable(RelationId(oid))
            .filter(|object| cx.catalog.security().applicable_privileges(*object) == valid)
        {
            Some(object) => self.has_any(object, valid).map(Datum::from),
            None => self.on_system_object(valid, valid.without(Privileges::CREATE)),
        }
    }

    fn on_database(&self, catalog: &Catalog) -> Result<Datum> {
        let missing = |name: &str| Error::new(ErrorKind::InvalidCatalog, format!("database \"{name}\" does not exist"));
        let database = match self.object {
            Datum::Text(name) => Some(catalog.databases().named(name).ok_or_else(|| missing(name))?),
            oid => catalog.databases().get(&DatabaseId(oid.get()?)),
        };
        let Some(object) = database.map(|database| Securable::Database(database.id)) else { return Ok(Datum::Null) };
        self.has_any(object, Privileges::DATABASE).map(Datum::from)
    }

    /// On a built-in object, every role has the privilege `public`, and only superusers have more.
    fn on_system_object(&self, valid: Privileges, public: Privileges) -> Result<Datum> {
        let requested = acl::parse_privileges(valid, self.privileges)?;
        Ok(Datum::Bool(requested.contains(&(public, false)) || self.is_superuser()))
    }

    /// Checks an object of a kind whose only privilege every role has. `all` has the names and OIDs of such objects.
    fn on_public(&self, kind: &str, all: &[(&str, u32)], privilege: Privileges) -> Result<Datum> {
        let exists = match self.object {
            Datum::Text(name) if all.iter().any(|own| own.0 == name.as_str()) => true,
            Datum::Text(name) => {
                let message = format!("{kind} \"{}\" does not exist", name.as_str());
                return Err(Error::new(ErrorKind::UndefinedObject, message));
            }
            oid => oid.get::<u32>().map(|oid| all.iter().any(|own| own.1 == oid))?,
        };
        let result = self.on_system_object(privilege, privilege)?;
        Ok(if exists { result } else { Datum::Null })
    }

    /// Privileges on settings cannot be granted, so only superusers have them. As in PostgreSQL, the result is the same
    /// for a setting that needs no privilege or does not exist.
    fn on_parameter(&self) -> Result<Datum> {
        for word in self.privileges.split(',').map(str::trim) {
            let name = word.to_ascii_uppercase();
            if !matches!(name.strip_suffix(" WITH GRANT OPTION").unwrap_or(&name), "SET" | "ALTER SYSTEM") {
                return Err(acl::unrecognized_privilege(word));
            }
        }
        Ok(Datum::Bool(self.is_superuser()))
    }

    fn on_role(&self, catalog: &Catalog, database: DatabaseId) -> Result<Datum> {
        let member = self.role.unwrap_or_default();
        let role = role_name(catalog, self.object)?;
        let security = self.rights.security();
        let resolved = if member == role { role } else { security.resolve_role(role, Securable::Database(database)) };
        let mut any = false;
        for word in self.privileges.split(',').map(str::trim) {
            any |= match word.to_ascii_uppercase().as_str() {
                "MEMBER" => security.is_member(member, resolved),
                "SET" => security.can_set_role(member, role),
                "USAGE" => security.has_privileges_of_role(member, resolved),
                "MEMBER WITH GRANT OPTION"
                | "MEMBER WITH ADMIN OPTION"
                | "USAGE WITH GRANT OPTION"
                | "USAGE WITH ADMIN OPTION" => security.can_grant_membership(member, role),
                _ => return Err(acl::unrecognized_privilege(word)),
            };
        }
        Ok(Datum::Bool(any))
    }
}

/// Returns the name of a role that an argument gives by name or by OID.
fn role_name<'c>(catalog: &'c Catalog, argument: &Datum) -> Result<&'c str> {
    if let Datum::Text(name) = argument {
        return catalog.roles().require(name).map(|role| role.name.as_str());
    }
    let oid: u32 = argument.get()?;
    definitions::role_by_oid(catalog, oid)
        .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("role with OID {oid} does not exist")))
}
