//! GRANT, REVOKE and ALTER DEFAULT PRIVILEGES.
//!
//! Invariant: a statement without ON is about membership in roles. Privilege names are not checked here.

use super::words::{self, clause, eat};
use super::{object, option, role};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, names};
use crate::syntax::tree::{
    Grant, GrantChange, GrantTarget, MembershipOption, Name, ObjectClass, ObjectKind, ObjectName, Privilege, Statement,
};
use atoll_model::{Error, ErrorKind, Result};

const GRANTABLE: &[ObjectKind] = {
    use ObjectKind as O;
    &[
        O::Table,
        O::Sequence,
        O::Schema,
        O::Database,
        O::Type,
        O::Domain,
        O::Function,
        O::Procedure,
        O::Routine,
        O::Endpoint,
        O::Language,
        O::Tablespace,
        O::ForeignDataWrapper,
        O::ForeignServer,
        O::LargeObject,
        O::Parameter,
    ]
};

/// GRANT and REVOKE.
pub(super) fn grant(p: &mut Parser) -> Result<Statement> {
    let mut change = verb(p)?;
    let for_privileges = change.with_option;
    let for_roles = change.revoke && !for_privileges && words::at_nth(p, 1, "OPTION FOR");
    if for_roles {
        match words::phrase::<MembershipOption>(p)? {
            MembershipOption::Admin => change.with_option = true,
            other => change.options.push((other, false)),
        }
        words::expect(p, "OPTION FOR")?;
    }
    let privileges = privileges(p)?;
    let is_all = privileges.iter().any(|privilege| privilege.name.is_none());
    if for_privileges || is_all || (!for_roles && p.at(Keyword::On)) {
        p.expect(Keyword::On)?;
        let target = target(p)?;
        let change = grantees(p, change, grant_option, true)?;
        return Ok(Statement::Grant(Box::new(Grant { privileges, target, change })));
    }
    let change = grantees(p, change, membership_options, true)?;
    if privileges.iter().any(|privilege| !privilege.columns.is_empty()) {
        return Err(Error::new(ErrorKind::InvalidGrant, "column names cannot be included in GRANT/REVOKE ROLE"));
    }
    Ok(Statement::GrantRole { roles: privileges.into_iter().filter_map(|privilege| privilege.name).collect(), change })
}

/// Parses `GRANT` or `REVOKE [GRANT OPTION FOR]`.
fn verb(p: &mut Parser) -> Result<GrantChange> {
    let revoke = words::one_of(p, [("GRANT", false), ("REVOKE", true)])?;
    let with_option = revoke && clause(p, "GRANT OPTION FOR")?;
    Ok(GrantChange { revoke, grantees: Vec::new(), with_option, options: Vec::new(), granted_by: None, cascade: false })
}

/// Parses the clauses from TO or FROM to the end into `change`.
fn grantees(
    p: &mut Parser,
    mut change: GrantChange,
    options: fn(&mut Parser, &mut GrantChange) -> Result<()>,
    allows_grantor: bool,
) -> Result<GrantChange> {
    p.expect(if change.revoke { Keyword::From } else { Keyword::To })?;
    change.grantees = p.comma_list(|p| {
        p.eat(Keyword::Group);
        role::role_name(p)
    })?;
    if !change.revoke && p.eat(Keyword::With) {
        options(p, &mut change)?;
    }
    if allows_grantor {
        change.granted_by = words::after(p, "GRANTED BY", role::role_name)?;
    }
    change.cascade = change.revoke && words::cascade(p);
    Ok(change)
}

fn grant_option(p: &mut Parser, change: &mut GrantChange) -> Result<()> {
    change.with_option = true;
    words::expect(p, "GRANT OPTION")
}

fn membership_options(p: &mut Parser, change: &mut GrantChange) -> Result<()> {
    loop {
        let name: MembershipOption = words::phrase(p)?;
        let value = words::one_of(p, [("OPTION", true), ("TRUE", true), ("FALSE", false)])?;
        change.options.retain(|(earlier, _)| *earlier != name);
        if name == MembershipOption::Admin {
            change.with_option = value;
        }
        if (name, value) != (MembershipOption::Admin, true) {
            change.options.push((name, value));
        }
        if !p.eat(',') {
            return Ok(());
        }
    }
}

fn privileges(p: &mut Parser) -> Result<Vec<Privilege>> {
    if p.eat(Keyword::All) {
        p.eat(Keyword::Privileges);
        return Ok(vec![Privilege { name: None, columns: names::optional_column_names(p)? }]);
    }
    p.comma_list(|p| {
        let name = match p.keyword() {
            Some(Keyword::Select | Keyword::References | Keyword::Create) => p.col_label()?,
            _ if eat(p, "ALTER SYSTEM") => Name::new_static("alter system"),
            _ => p.col_id()?,
        };
        Ok(Privilege { name: Some(name), columns: names::optional_column_names(p)? })
    })
}

fn target(p: &mut Parser) -> Result<GrantTarget> {
    use ObjectClass as C;
    if p.eat(Keyword::All) {
        let class = words::among(p, &[C::Tables, C::Sequences, C::Functions, C::Procedures, C::Routines])?;
        words::expect(p, "IN SCHEMA")?;
        return Ok(GrantTarget::AllInSchemas { class, schemas: p.comma_list(Parser::col_id)? });
    }
    // A table can be named like a kind of object.
    let at_table = p.at_col_id()
        && matches!(p.peek_nth(1), TokenKind::Symbol(',' | '.') | TokenKind::Keyword(Keyword::To | Keyword::From));
    let kind = if at_table { None } else { words::optional_among(p, GRANTABLE)? };
    let kind = kind.unwrap_or(ObjectKind::Table);
    let names = p.comma_list(|p| match kind {
        ObjectKind::Type | ObjectKind::Domain => Ok(ObjectName::Type(option::named_type(names::any_name(p)?))),
        _ => object::object_name(p, kind),
    })?;
    Ok(GrantTarget::Objects { kind, names })
}

pub(super) fn alter_default_privileges(p: &mut Parser) -> Result<Statement> {
    use ObjectClass as C;
    let mut roles = Vec::new();
    let mut schemas = Vec::new();
    loop {
        let position = p.position();
        let is_repeated = if clause(p, "IN SCHEMA")? {
            !std::mem::replace(&mut schemas, p.comma_list(Parser::col_id)?).is_empty()
        } else if words::choose(p, [("FOR ROLE", ()), ("FOR USER", ())])?.is_some() {
            !std::mem::replace(&mut roles, role::role_names(p)?).is_empty()
        } else {
            break;
        };
        if is_repeated {
            return Err(option::redundant(p, position));
        }
    }
    let change = verb(p)?;
    let privileges = privileges(p)?;
    p.expect(Keyword::On)?;
    let class = words::among(p, &[C::Tables, C::Sequences, C::Functions, C::Routines, C::Types, C::Schemas])?;
    let change = grantees(p, change, grant_option, false)?;
    let grant = Box::new(Grant { privileges, target: GrantTarget::Future(class), change });
    Ok(Statement::AlterDefaultPrivileges { roles, schemas, grant })
}
