//! Indexes, views, databases, types, domains, extensions and collations.
//!
//! Invariant: the ALTER rules here cover only the subcommands that are specific to their kind of object.

use super::words::{self, clause, eat};
use super::{constraint, option, setting};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, dml, expr, from, names, query, types};
use crate::syntax::tree::{
    CheckOption, CreateDomain, CreateExtension, CreateIndex, CreateView, DatabaseAction, DomainAction, Name,
    OptionValue, Persistence, Statement, StorageOption, TypeAction, TypeDefinition, UtilityOption,
};
use atoll_model::{ErrorKind, Result};

pub(super) fn create_index(p: &mut Parser, unique: bool) -> Result<Statement> {
    let concurrently = p.eat(Keyword::Concurrently);
    let if_not_exists = words::if_not_exists(p)?;
    let name = if if_not_exists || !p.at(Keyword::On) { Some(p.col_id()?) } else { None };
    let early_method = if p.is_lenient() { p.optional(Keyword::Using, Parser::col_id)? } else { None };
    p.expect(Keyword::On)?;
    Ok(Statement::CreateIndex(Box::new(CreateIndex {
        name,
        unique,
        concurrently,
        if_not_exists,
        table: from::table_reference(p)?,
        access_method: p.optional(Keyword::Using, Parser::col_id)?.or(early_method),
        keys: p.parenthesized_list(dml::index_element)?,
        include: p.optional(Keyword::Include, |p| p.parenthesized_list(dml::index_element))?.unwrap_or_default(),
        nulls_not_distinct: constraint::nulls_not_distinct(p)?,
        options: option::with_options(p)?,
        tablespace: p.optional(Keyword::Tablespace, Parser::col_id)?,
        filter: p.optional(Keyword::Where, expr::expr)?,
    })))
}

pub(super) fn create_view(
    p: &mut Parser,
    or_replace: bool,
    persistence: Persistence,
    recursive: bool,
) -> Result<Statement> {
    let if_not_exists = p.is_lenient() && words::if_not_exists(p)?;
    let name = names::qualified_name(p)?;
    let columns = if recursive { p.parenthesized_list(Parser::col_id)? } else { names::optional_column_names(p)? };
    let options = option::with_options(p)?;
    p.expect(Keyword::As)?;
    let query = query::query(p)?;
    let position = p.position();
    let check_option = p.optional(Keyword::With, |p| {
        let option = words::optional_phrase(p)?.unwrap_or(CheckOption::Cascaded);
        words::expect(p, "CHECK OPTION").map(|()| option)
    })?;
    if recursive && check_option.is_some() {
        return Err(p.error_at(
            ErrorKind::NotSupported,
            "WITH CHECK OPTION not supported on recursive views",
            position,
        ));
    }
    let view =
        CreateView { name, or_replace, if_not_exists, persistence, recursive, columns, options, query, check_option };
    Ok(Statement::CreateView(Box::new(view)))
}

pub(super) fn create_database(p: &mut Parser) -> Result<Statement> {
    Ok(Statement::CreateDatabase { name: p.col_id()?, options: database_options(p)? })
}

fn database_options(p: &mut Parser) -> Result<Vec<UtilityOption>> {
    p.eat(Keyword::With);
    let mut options = Vec::new();
    while !p.at_statement_end() {
        let position = p.position();
        let name = if eat(p, "CONNECTION LIMIT") { Name::new_static("connection_limit") } else { p.col_id()? };
        p.eat('=');
        let value = if p.eat(Keyword::Default) { None } else { Some(option::simple_value(p)?) };
        options.push(UtilityOption { name, value, position });
    }
    Ok(options)
}

pub(super) fn database_action(p: &mut Parser) -> Result<DatabaseAction> {
    if clause(p, "REFRESH COLLATION VERSION")? {
        return Ok(DatabaseAction::RefreshCollationVersion);
    }
    if !setting::at_parameter_name(p, 1) && eat(p, "SET TABLESPACE") {
        let position = p.position();
        let value = Some(OptionValue::String(p.col_id()?));
        return Ok(DatabaseAction::Options(vec![option::named_option("tablespace", value, position)]));
    }
    match setting::setting_change(p)? {
        Some(change) => Ok(DatabaseAction::Setting(Box::new(change))),
        None => database_options(p).map(DatabaseAction::Options),
    }
}

pub(super) fn create_type(p: &mut Parser) -> Result<Statement> {
    let name = names::any_name(p)?;
    let definition = if eat(p, "AS ENUM") {
        TypeDefinition::Enum(words::possibly_empty_list(p, Parser::string)?)
    } else if eat(p, "AS RANGE") {
        TypeDefinition::Range(option::storage_options(p)?)
    } else if p.eat(Keyword::As) {
        TypeDefinition::Composite(words::possibly_empty_list(p, from::column_type)?)
    } else {
        TypeDefinition::Base(if p.at('(') { option::storage_options(p)? } else { Vec::new() })
    };
    Ok(Statement::CreateType { name, definition })
}

/// Parses a subcommand of ALTER TYPE, unless it is about attributes.
pub(super) fn type_action(p: &mut Parser) -> Result<Option<TypeAction>> {
    if eat(p, "ADD VALUE") {
        let if_not_exists = clause(p, "IF NOT EXISTS")?;
        let label = p.string()?;
        let neighbor = match words::optional_phrase(p)? {
            Some(placement) => Some((placement, p.string()?)),
            None => None,
        };
        return Ok(Some(TypeAction::AddValue { label, if_not_exists, neighbor }));
    }
    if eat(p, "RENAME VALUE") {
        let from = p.string()?;
        p.expect(Keyword::To)?;
        return Ok(Some(TypeAction::RenameValue { from, to: p.string()? }));
    }
    if p.at_nth(1, '(') && p.eat(Keyword::Set) {
        return Ok(Some(TypeAction::SetOptions(option::storage_options(p)?)));
    }
    Ok(None)
}

pub(super) fn create_domain(p: &mut Parser) -> Result<Statement> {
    let name = names::any_name(p)?;
    p.eat(Keyword::As);
    let ty = types::type_name(p)?;
    let (collation, constraints) = constraint::column_constraints(p)?;
    Ok(Statement::CreateDomain(Box::new(CreateDomain { name, ty, collation, constraints })))
}

pub(super) fn domain_action(p: &mut Parser) -> Result<DomainAction> {
    if eat(p, "SET DEFAULT") {
        return expr::expr(p).map(DomainAction::SetDefault);
    }
    if p.eat(Keyword::Add) {
        if eat(p, "NOT NULL") {
            return Ok(DomainAction::SetNotNull);
        }
        if p.at(Keyword::Constraint) && words::at_nth(p, 2, "NOT NULL") {
            return Err(p.unsupported("adding a named NOT NULL constraint to a domain"));
        }
        return Ok(DomainAction::AddConstraint(Box::new(constraint::table_constraint(p)?)));
    }
    if eat(p, "DROP CONSTRAINT") {
        let if_exists = words::if_exists(p);
        return Ok(DomainAction::DropConstraint { name: p.col_id()?, if_exists, cascade: words::cascade(p) });
    }
    if clause(p, "VALIDATE CONSTRAINT")? {
        return p.col_id().map(DomainAction::ValidateConstraint);
    }
    let without_arguments = [
        ("DROP DEFAULT", DomainAction::DropDefault),
        ("SET NOT NULL", DomainAction::SetNotNull),
        ("DROP NOT NULL", DomainAction::DropNotNull),
    ];
    words::one_of(p, without_arguments)
}

pub(super) fn create_extension(p: &mut Parser) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let mut extension =
        CreateExtension { name: p.col_id()?, if_not_exists, schema: None, version: None, cascade: false };
    p.eat(Keyword::With);
    loop {
        let position = p.position();
        let is_repeated = if p.eat(Keyword::Schema) {
            extension.schema.replace(p.col_id()?).is_some()
        } else if p.eat(Keyword::Version) {
            extension.version.replace(words::word_or_string(p)?).is_some()
        } else if p.eat(Keyword::Cascade) {
            std::mem::replace(&mut extension.cascade, true)
        } else if p.at(Keyword::From) {
            return Err(p.error_at(
                ErrorKind::NotSupported,
                "CREATE EXTENSION ... FROM is no longer supported",
                position,
            ));
        } else {
            return Ok(Statement::CreateExtension(Box::new(extension)));
        };
        if is_repeated {
            return Err(option::redundant(p, position));
        }
    }
}

pub(super) fn create_collation(p: &mut Parser) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = names::any_name(p)?;
    let position = p.position();
    let options = match p.optional(Keyword::From, option::name_value)? {
        None => option::storage_options(p)?,
        value => vec![StorageOption { namespace: None, name: Name::new_static("from"), value, position }],
    };
    Ok(Statement::CreateCollation { name, if_not_exists, options })
}
