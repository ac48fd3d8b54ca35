//! `has_table_privilege` and related functions, and `pg_has_role`.
//!
//! Invariant: the results agree with the privilege checks on actual statements. Column privileges are those of the
//! table.

use super::definitions as def;
use super::scalar::{Scalar, integer, text};
use super::system::{catalog_function, relation_oid};
use crate::privileges::{Identity, show};
use atoll_model::{Catalog, Error, ErrorKind, FragmentId, Privileges, RelationId, Result, Securable, SqlType, Value};
use std::sync::Arc;

/// The object of a privilege inquiry.
enum PrivilegeTarget {
    Object(Securable),
    /// A system table, which every role can read.
    System,
}

pub(super) fn functions(catalog: &Arc<Catalog>, identity: &Identity) -> Vec<Scalar> {
    let on_relation =
        |name: &'static str, arity: std::ops::RangeInclusive<usize>, valid_privileges: Privileges, column: bool| {
            let current = identity.current_user.clone();
            catalog_function(catalog, name, arity, SqlType::Bool, move |catalog, args| {
                let (user, rest) = user(catalog, &current, args, if column { 3 } else { 2 })?;
                let Some(target) = relation(catalog, &rest[0])? else { return Ok(Value::Null) };
                has_privilege(catalog, user.as_deref(), &target, valid_privileges, text(&rest[rest.len() - 1]))
            })
        };
    let columns = Privileges::SELECT.union(Privileges::INSERT).union(Privileges::UPDATE).union(Privileges::REFERENCES);
    let mut functions = vec![
        on_relation("has_table_privilege", 2..=3, Privileges::TABLE, false),
        on_relation("has_any_column_privilege", 2..=3, columns, false),
        on_relation("has_column_privilege", 3..=4, columns, true),
        on_relation("has_sequence_privilege", 2..=3, Privileges::SEQUENCE, false),
    ];
    let current = identity.current_user.clone();
    functions.push(catalog_function(catalog, "has_schema_privilege", 2..=3, SqlType::Bool, move |catalog, args| {
        let (user, rest) = user(catalog, &current, args, 2)?;
        let public = match &rest[0] {
            Value::Text(name) => {
                let name = def::unqualified_name(name);
                if !matches!(name.as_str(), "public" | "pg_catalog" | "information_schema" | "atoll") {
                    return Err(Error::new(ErrorKind::InvalidSchema, format!("schema \"{name}\" does not exist")));
                }
                name == "public"
            }
            oid => integer(oid) == def::PUBLIC,
        };
        if public {
            let target = PrivilegeTarget::Object(Securable::Schema);
            return has_privilege(catalog, user.as_deref(), &target, Privileges::SCHEMA, text(&rest[1]));
        }
        let requested = show::parse_privileges(Privileges::SCHEMA, text(&rest[1]))?;
        let superuser = user.is_some_and(|u| catalog.is_superuser(&u));
        Ok(Value::Bool(superuser || requested.contains(&(Privileges::USAGE, false))))
    }));
    let current = identity.current_user.clone();
    functions.push(catalog_function(catalog, "pg_has_role", 2..=3, SqlType::Bool, move |catalog, args| {
        let (user, rest) = user(catalog, &current, args, 2)?;
        let user = user.unwrap_or_default();
        let other = role(catalog, &rest[0])?;
        let mut any = false;
        for word in text(&rest[1]).split(',') {
            any |= match word.trim().to_ascii_uppercase().as_str() {
                "MEMBER" => catalog.is_member(&user, &other),
                "USAGE" => catalog.has_privileges_of_role(&user, &other),
                "MEMBER WITH GRANT OPTION"
                | "MEMBER WITH ADMIN OPTION"
                | "USAGE WITH GRANT OPTION"
                | "USAGE WITH ADMIN OPTION" => catalog.can_grant_membership(&user, &other),
                _ => {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        format!("unrecognized privilege type: \"{}\"", word.trim()),
                    ));
                }
            };
        }
        Ok(Value::Bool(any))
    }));
    functions
}

/// Returns the role to check and the remaining arguments. If the call has no role argument, the role is the current
/// user.
fn user<'a>(
    catalog: &Catalog,
    current: &str,
    args: &'a [Value],
    other_arg_count: usize,
) -> Result<(Option<String>, &'a [Value])> {
    if args.len() <= other_arg_count {
        return Ok((Some(current.to_owned()), args));
    }
    let user = match &args[0] {
        Value::Text(name) if name == "public" => None,
        other => Some(role(catalog, other)?),
    };
    Ok((user, &args[1..]))
}

fn role(catalog: &Catalog, value: &Value) -> Result<String> {
    let oid = match value {
        Value::Text(name) => return catalog.role_named(name).map(|role| role.name.clone()),
        oid => integer(oid),
    };
    let role_name = catalog.roles.keys().find(|name| def::role_oid(catalog, name) == oid);
    role_name
        .cloned()
        .ok_or_else(|| Error::new(ErrorKind::UndefinedObject, format!("role with OID {oid} does not exist")))
}

/// Resolves a relation by name or OID. Returns `None` for an unknown OID.
fn relation(catalog: &Catalog, value: &Value) -> Result<Option<PrivilegeTarget>> {
    let oid = match value {
        Value::Text(name) => relation_oid(catalog, name)?,
        oid => integer(oid),
    };
    if crate::pg::catalogs::system_name(oid).is_some() {
        return Ok(Some(PrivilegeTarget::System));
    }
    let Ok(id) = u32::try_from(oid) else { return Ok(None) };
    let relation_id = RelationId(id);
    if catalog.has_relation(relation_id) {
        return Ok(Some(PrivilegeTarget::Object(Securable::Relation(relation_id))));
    }
    // A fragment has the privileges of its table.
    Ok(catalog.fragment_by_id(FragmentId(id)).map(|(table, _)| PrivilegeTarget::Object(Securable::Relation(table.id))))
}

fn has_privilege(
    catalog: &Catalog,
    user: Option<&str>,
    target: &PrivilegeTarget,
    valid_privileges: Privileges,
    text: &str,
) -> Result<Value> {
    let has = match target {
        PrivilegeTarget::Object(object) => show::has_any(catalog, user, *object, valid_privileges, text)?,
        PrivilegeTarget::System => {
            let requested = show::parse_privileges(valid_privileges, text)?;
            user.is_some_and(|u| catalog.is_superuser(u)) || requested.contains(&(Privileges::SELECT, false))
        }
    };
    Ok(Value::Bool(has))
}
