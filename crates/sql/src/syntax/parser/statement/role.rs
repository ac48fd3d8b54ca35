//! Roles. USER and GROUP are other words for ROLE.
//!
//! Invariant: no role is created with, or renamed to, a reserved name such as `public` or `none`.

use super::words::{self, clause, eat};
use super::{alter, setting};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, names};
use crate::syntax::secrets::is_unquotable;
use crate::syntax::tree::{
    Name, ObjectAction, ObjectKind, ObjectName, Phrase, RoleAttribute, RoleName, RoleOption, Secret, Statement,
};
use atoll_model::{ErrorKind, Result};

pub(super) fn role_name(p: &mut Parser) -> Result<RoleName> {
    if p.eat(Keyword::CurrentUser) || p.eat(Keyword::CurrentRole) {
        return Ok(RoleName::CurrentUser);
    }
    if p.eat(Keyword::SessionUser) {
        return Ok(RoleName::SessionUser);
    }
    let position = p.position();
    let name = p.non_reserved_word()?;
    match name.as_str() {
        "public" => Ok(RoleName::Public),
        "none" => Err(p.error_at(ErrorKind::ReservedName, "role name \"none\" is reserved", position)),
        _ => Ok(RoleName::Named(name)),
    }
}

pub(super) fn role_names(p: &mut Parser) -> Result<Vec<RoleName>> {
    p.comma_list(role_name)
}

/// Parses the name of a role where keywords such as CURRENT_USER are not allowed.
fn plain_role_name(p: &mut Parser) -> Result<Name> {
    let position = p.position();
    let word = p.token_text();
    let message = match role_name(p)? {
        RoleName::Named(name) => return Ok(name),
        RoleName::Public => "role name \"public\" is reserved".to_owned(),
        _ => format!("{} cannot be used as a role name here", word.to_ascii_uppercase()),
    };
    Err(p.error_at(ErrorKind::ReservedName, message, position))
}

pub(super) fn create_role(p: &mut Parser, is_user: bool) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = plain_role_name(p)?;
    p.eat(Keyword::With);
    let mut options = words::repeat(p, creation_option)?;
    if is_user && !options.iter().any(|option| matches!(option, RoleOption::Attribute(RoleAttribute::Login, _))) {
        options.push(RoleOption::Attribute(RoleAttribute::Login, true));
    }
    Ok(Statement::CreateRole { name, if_not_exists, options })
}

fn creation_option(p: &mut Parser) -> Result<Option<RoleOption>> {
    let option = if p.eat(Keyword::Sysid) {
        RoleOption::SystemId(p.integer()?)
    } else if p.eat(Keyword::Admin) {
        RoleOption::Admins(role_names(p)?)
    } else if p.eat(Keyword::Role) {
        RoleOption::Members(role_names(p)?)
    } else if words::choose(p, [("IN ROLE", ()), ("IN GROUP", ())])?.is_some() {
        RoleOption::InRoles(role_names(p)?)
    } else {
        return alterable_option(p);
    };
    Ok(Some(option))
}

fn alterable_option(p: &mut Parser) -> Result<Option<RoleOption>> {
    let option = if eat(p, "PASSWORD NULL") {
        RoleOption::Password(None)
    } else if p.eat(Keyword::Password) || clause(p, "ENCRYPTED PASSWORD")? {
        RoleOption::Password(Some(Secret(if p.is_lenient() { words::text(p)? } else { p.string()? })))
    } else if words::at(p, "UNENCRYPTED PASSWORD") {
        let error = p.error_at(ErrorKind::NotSupported, "UNENCRYPTED PASSWORD is no longer supported", p.position());
        return Err(error.hint("Remove UNENCRYPTED to store the password in encrypted form instead."));
    } else if clause(p, "CONNECTION LIMIT")? {
        RoleOption::ConnectionLimit(words::signed_integer(p)?)
    } else if clause(p, "VALID UNTIL")? {
        RoleOption::ValidUntil(p.string()?)
    } else if p.eat(Keyword::User) {
        RoleOption::Members(role_names(p)?)
    } else if p.at_plain_identifier() || p.at(Keyword::Inherit) {
        attribute(p)?
    } else {
        return Ok(None);
    };
    Ok(Some(option))
}

fn attribute(p: &mut Parser) -> Result<RoleOption> {
    let written = p.offset()..p.offset() + p.token_text().len();
    let word = p.identifier()?;
    let negated = word.name.strip_prefix("no");
    let name = negated.unwrap_or(word.name.as_str());
    match RoleAttribute::ALL.iter().find(|attribute| attribute.keywords().to_ascii_lowercase() == name) {
        Some(&attribute) => Ok(RoleOption::Attribute(attribute, negated.is_none())),
        None => {
            let shown = if is_unquotable(p.text(), written) { "…" } else { word.name.as_str() };
            Err(p.error_at(ErrorKind::Syntax, format!("unrecognized role option \"{shown}\""), word.position))
        }
    }
}

pub(super) fn alter_role(p: &mut Parser) -> Result<Statement> {
    if p.at_nth(1, Keyword::Rename) {
        return rename_role(p);
    }
    let role = if p.eat(Keyword::All) { None } else { Some(role_name(p)?) };
    let database = words::after(p, "IN DATABASE", Parser::col_id)?;
    match (setting::setting_change(p)?, role) {
        (Some(change), role) => Ok(Statement::AlterRoleSetting { role, database, change: Box::new(change) }),
        (None, Some(role)) if database.is_none() => {
            p.eat(Keyword::With);
            Ok(Statement::AlterRole { role, options: words::repeat(p, alterable_option)? })
        }
        (None, _) => Err(p.unexpected()),
    }
}

pub(super) fn alter_group(p: &mut Parser) -> Result<Statement> {
    if p.at_nth(1, Keyword::Rename) {
        return rename_role(p);
    }
    let group = role_name(p)?;
    let add = words::one_of(p, [("ADD USER", true), ("DROP USER", false)])?;
    Ok(Statement::AlterGroup { group, add, members: role_names(p)? })
}

fn rename_role(p: &mut Parser) -> Result<Statement> {
    let position = p.position();
    let name = ObjectName::Plain(names::unqualified(plain_role_name(p)?, position));
    words::expect(p, "RENAME TO")?;
    Ok(alter::altered(ObjectKind::Role, name, ObjectAction::Rename(plain_role_name(p)?)))
}

pub(super) fn reassign_owned(p: &mut Parser) -> Result<Statement> {
    words::expect(p, "REASSIGN OWNED BY")?;
    let from = role_names(p)?;
    p.expect(Keyword::To)?;
    Ok(Statement::ReassignOwned { from, to: role_name(p)? })
}
