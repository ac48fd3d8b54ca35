//! Binds CREATE ROLE, ALTER ROLE and DROP ROLE.

use super::BoundDdl;
use crate::pg::parse::RoleAttributes;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, Result, RoleChange, SqlType, Value, text};

/// Binds `CREATE ROLE`. Role memberships are bound separately.
///
/// # Errors
/// Fails if the password verifier cannot be generated or VALID UNTIL is invalid.
pub(crate) fn create_role(
    name: &str,
    attributes: &RoleAttributes,
    if_not_exists: bool,
    catalog: &Catalog,
) -> Result<BoundDdl> {
    if if_not_exists && catalog.roles.contains_key(name) {
        let message = format!("role \"{name}\" already exists, skipping");
        return Ok(BoundDdl::skipped("CREATE ROLE", "42710", message));
    }
    let attributes = role_change(attributes)?;
    Ok(BoundDdl::single("CREATE ROLE", CatalogCommand::CreateRole { name: name.into(), attributes }))
}

/// Binds `ALTER ROLE`.
///
/// # Errors
/// See [`create_role`].
pub(crate) fn alter_role(name: String, attributes: &RoleAttributes) -> Result<BoundDdl> {
    if !attributes.in_roles.is_empty() {
        return Err(Error::new(ErrorKind::Syntax, "IN ROLE is allowed only in CREATE ROLE")
            .hint("Use GRANT to add role membership."));
    }
    let attributes = role_change(attributes)?;
    Ok(BoundDdl::single("ALTER ROLE", CatalogCommand::AlterRole { name, attributes }))
}

pub(super) fn drop_role(names: &[String], if_exists: bool, catalog: &Catalog) -> BoundDdl {
    let mut bound = BoundDdl::empty("DROP ROLE");
    for name in names {
        if if_exists && !catalog.roles.contains_key(name) {
            bound.notice("00000", format!("role \"{name}\" does not exist, skipping"));
        } else {
            bound.apply(CatalogCommand::DropRole { name: name.clone() });
        }
    }
    bound
}

fn role_change(attributes: &RoleAttributes) -> Result<RoleChange> {
    let valid_until = attributes.valid_until.as_deref().map(|text| match text {
        "infinity" => Ok(None),
        text => match text::parse(&SqlType::TimestampTz(None), text)? {
            Value::TimestampTz(micros) => Ok(Some(micros)),
            _ => Err(Error::internal("VALID UNTIL did not parse to a timestamp")),
        },
    });
    Ok(RoleChange {
        login: attributes.login,
        superuser: attributes.superuser,
        inherit: attributes.inherit,
        create_role: attributes.create_role,
        create_db: attributes.create_db,
        password: password_verifier(attributes)?,
        valid_until: valid_until.transpose()?,
    })
}

fn password_verifier(attributes: &RoleAttributes) -> Result<Option<Option<String>>> {
    let Some(Some(text)) = &attributes.password else { return Ok(attributes.password.clone()) };
    if atoll_ports::scram::Verifier::parse(text).is_some() {
        return Ok(Some(Some(text.clone())));
    }
    let verifier = atoll_ports::scram::verifier(text).map_err(|_| Error::internal("could not generate random salt"))?;
    Ok(Some(Some(verifier)))
}
