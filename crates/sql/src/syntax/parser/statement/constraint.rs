//! Constraints of columns, tables and domains.
//!
//! Invariant: a constraint carries only the attributes, such as DEFERRABLE, that its kind supports.

use super::words::{self, clause, eat};
use super::{option, sequence};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, dml, expr, names};
use crate::syntax::tree::{
    Constraint, ConstraintAttributes, ConstraintKind, Exclusion, ForeignKey, Identity, IndexParameters, Name, Phrase,
    Position, QualifiedName, ReferentialAction, UniqueKey,
};
use atoll_model::{Error, ErrorKind, Result};

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Attribute {
    Deferrable,
    NotDeferrable,
    InitiallyDeferred,
    InitiallyImmediate,
    NotValid,
    NoInherit,
}

impl Phrase for Attribute {
    const ALL: &'static [Self] = &[
        Self::Deferrable,
        Self::NotDeferrable,
        Self::InitiallyDeferred,
        Self::InitiallyImmediate,
        Self::NotValid,
        Self::NoInherit,
    ];

    fn keywords(self) -> &'static str {
        match self {
            Self::Deferrable => "DEFERRABLE",
            Self::NotDeferrable => "NOT DEFERRABLE",
            Self::InitiallyDeferred => "INITIALLY DEFERRED",
            Self::InitiallyImmediate => "INITIALLY IMMEDIATE",
            Self::NotValid => "NOT VALID",
            Self::NoInherit => "NO INHERIT",
        }
    }
}

/// The attributes that may follow a column constraint.
const TIMING: &[Attribute] =
    &[Attribute::Deferrable, Attribute::NotDeferrable, Attribute::InitiallyDeferred, Attribute::InitiallyImmediate];

/// The attributes of one constraint that have been read so far.
#[derive(Default)]
struct AttributeSet([bool; 6]);

impl AttributeSet {
    fn has(&self, attribute: Attribute) -> bool {
        self.0[attribute as usize]
    }

    fn add(&mut self, p: &Parser, attribute: Attribute, position: Position) -> Result<()> {
        self.0[attribute as usize] = true;
        let both = |first: Attribute, second: Attribute| self.has(first) && self.has(second);
        let message = if both(Attribute::NotDeferrable, Attribute::InitiallyDeferred) {
            "constraint declared INITIALLY DEFERRED must be DEFERRABLE"
        } else if both(Attribute::Deferrable, Attribute::NotDeferrable)
            || both(Attribute::InitiallyDeferred, Attribute::InitiallyImmediate)
        {
            "conflicting constraint properties"
        } else {
            return Ok(());
        };
        Err(p.error_at(ErrorKind::Syntax, message, position))
    }

    fn attributes(&self) -> ConstraintAttributes {
        ConstraintAttributes {
            deferrable: self.has(Attribute::Deferrable) || self.has(Attribute::InitiallyDeferred),
            initially_deferred: self.has(Attribute::InitiallyDeferred),
            not_valid: self.has(Attribute::NotValid),
            no_inherit: self.has(Attribute::NoInherit),
        }
    }
}

/// Parses the attributes of a table constraint of this `kind`, and rejects those that are not `supported`.
pub(super) fn attributes(p: &mut Parser, kind: &str, supported: &[Attribute]) -> Result<ConstraintAttributes> {
    let mut set = AttributeSet::default();
    loop {
        let position = p.position();
        let Some(attribute) = words::optional_phrase(p)? else { break };
        set.add(p, attribute, position)?;
    }
    let attributes = set.attributes();
    let present = [
        (attributes.deferrable, Attribute::Deferrable),
        (attributes.not_valid, Attribute::NotValid),
        (attributes.no_inherit, Attribute::NoInherit),
    ];
    match present.into_iter().find(|(is_set, attribute)| *is_set && !supported.contains(attribute)) {
        Some((_, attribute)) => {
            Err(Error::unsupported(format!("{kind} constraints cannot be marked {}", attribute.keywords())))
        }
        None => Ok(attributes),
    }
}

/// Parses the collation and constraints that follow the type of a column or domain.
pub(super) fn column_constraints(p: &mut Parser) -> Result<(Option<QualifiedName>, Vec<Constraint>)> {
    let mut collation: Option<QualifiedName> = None;
    let mut constraints: Vec<Constraint> = Vec::new();
    let mut set = AttributeSet::default();
    loop {
        let position = p.position();
        if p.eat(Keyword::Collate) {
            if collation.replace(names::any_name(p)?).is_some() {
                return Err(p.error_at(ErrorKind::Syntax, "multiple COLLATE clauses not allowed", position));
            }
        } else if let Some(constraint) = column_constraint(p)? {
            constraints.push(constraint);
            set = AttributeSet::default();
        } else if let Some(attribute) = words::optional_among(p, TIMING)? {
            let Some(constraint) = constraints.last_mut().filter(|constraint| is_deferrable(&constraint.kind)) else {
                return Err(p.error_at(
                    ErrorKind::Syntax,
                    format!("misplaced {} clause", attribute.keywords()),
                    position,
                ));
            };
            set.add(p, attribute, position)?;
            constraint.attributes = set.attributes();
        } else {
            return Ok((collation, constraints));
        }
    }
}

fn is_deferrable(kind: &ConstraintKind) -> bool {
    matches!(kind, ConstraintKind::Unique(_) | ConstraintKind::PrimaryKey(_) | ConstraintKind::ForeignKey(_))
}

fn column_constraint(p: &mut Parser) -> Result<Option<Constraint>> {
    let position = p.position();
    let name = p.optional(Keyword::Constraint, Parser::col_id)?;
    let mut attributes = ConstraintAttributes::default();
    let kind = if eat(p, "NOT NULL") {
        ConstraintKind::NotNull
    } else if p.eat(Keyword::Null) {
        ConstraintKind::Null
    } else if p.eat(Keyword::Default) {
        ConstraintKind::Default(expr::restricted_expr(p)?)
    } else if p.eat(Keyword::Check) {
        let condition = p.parenthesized(expr::expr)?;
        attributes.no_inherit = clause(p, "NO INHERIT")?;
        ConstraintKind::Check(condition)
    } else if p.eat(Keyword::Generated) {
        generated(p)?
    } else if p.eat(Keyword::Unique) {
        let nulls_not_distinct = nulls_not_distinct(p)?;
        let index = index_parameters(p, Vec::new())?;
        ConstraintKind::Unique(Box::new(UniqueKey { nulls_not_distinct, index, ..UniqueKey::default() }))
    } else if clause(p, "PRIMARY KEY")? {
        ConstraintKind::PrimaryKey(Box::new(UniqueKey {
            index: index_parameters(p, Vec::new())?,
            ..UniqueKey::default()
        }))
    } else if p.at(Keyword::References) {
        references(p, Vec::new())?
    } else if name.is_some() {
        p.eat(Keyword::Not);
        return Err(p.unexpected());
    } else {
        return Ok(None);
    };
    Ok(Some(Constraint { name, kind, attributes, position }))
}

fn generated(p: &mut Parser) -> Result<ConstraintKind> {
    let position = p.position();
    let always = generated_always(p)?;
    p.expect(Keyword::As)?;
    if !p.at('(') {
        return identity(p, always).map(ConstraintKind::Identity);
    }
    let value = p.parenthesized(expr::expr)?;
    p.expect(Keyword::Stored)?;
    if !always {
        return Err(p.error_at(
            ErrorKind::Syntax,
            "for a generated column, GENERATED ALWAYS must be specified",
            position,
        ));
    }
    Ok(ConstraintKind::Generated(value))
}

/// Parses `ALWAYS | BY DEFAULT`.
pub(super) fn generated_always(p: &mut Parser) -> Result<bool> {
    words::one_of(p, [("ALWAYS", true), ("BY DEFAULT", false)])
}

/// Parses `IDENTITY [( options )]`.
pub(super) fn identity(p: &mut Parser, always: bool) -> Result<Identity> {
    p.expect(Keyword::Identity)?;
    let options = if p.at('(') { p.parenthesized(|p| words::one_or_more(p, sequence::option))? } else { Vec::new() };
    Ok(Identity { always, options })
}

pub(super) fn at_table_constraint(p: &Parser) -> bool {
    match p.keyword() {
        Some(Keyword::Constraint | Keyword::Check | Keyword::Unique | Keyword::Primary | Keyword::Foreign) => true,
        // A column can be named `exclude`.
        Some(Keyword::Exclude) => p.at_nth(1, '(') || p.at_nth(1, Keyword::Using),
        _ => false,
    }
}

pub(super) fn table_constraint(p: &mut Parser) -> Result<Constraint> {
    use Attribute::{Deferrable, NoInherit, NotValid};
    let position = p.position();
    let name = p.optional(Keyword::Constraint, Parser::col_id)?;
    let (kind, attributes) = if p.eat(Keyword::Check) {
        (ConstraintKind::Check(p.parenthesized(expr::expr)?), attributes(p, "CHECK", &[NotValid, NoInherit])?)
    } else if p.eat(Keyword::Unique) {
        (ConstraintKind::Unique(unique_key(p, true)?), attributes(p, "UNIQUE", &[Deferrable])?)
    } else if clause(p, "PRIMARY KEY")? {
        (ConstraintKind::PrimaryKey(unique_key(p, false)?), attributes(p, "PRIMARY KEY", &[Deferrable])?)
    } else if p.eat(Keyword::Exclude) {
        (ConstraintKind::Exclude(exclusion(p)?), attributes(p, "EXCLUDE", &[Deferrable])?)
    } else {
        words::expect(p, "FOREIGN KEY")?;
        let columns = p.parenthesized_list(Parser::col_id)?;
        (references(p, columns)?, attributes(p, "FOREIGN KEY", &[Deferrable, NotValid])?)
    };
    Ok(Constraint { name, kind, attributes, position })
}

fn unique_key(p: &mut Parser, nullable: bool) -> Result<Box<UniqueKey>> {
    if clause(p, "USING INDEX")? {
        return Ok(Box::new(UniqueKey { existing_index: Some(p.col_id()?), ..UniqueKey::default() }));
    }
    let nulls_not_distinct = nullable && nulls_not_distinct(p)?;
    let columns = p.parenthesized_list(Parser::col_id)?;
    let include = included_columns(p)?;
    Ok(Box::new(UniqueKey { columns, nulls_not_distinct, index: index_parameters(p, include)?, existing_index: None }))
}

/// Parses `[NULLS [NOT] DISTINCT]`.
pub(super) fn nulls_not_distinct(p: &mut Parser) -> Result<bool> {
    Ok(words::choose(p, [("NULLS DISTINCT", false), ("NULLS NOT DISTINCT", true)])?.unwrap_or(false))
}

fn included_columns(p: &mut Parser) -> Result<Vec<Name>> {
    if p.eat(Keyword::Include) { p.parenthesized_list(Parser::col_id) } else { Ok(Vec::new()) }
}

fn index_parameters(p: &mut Parser, include: Vec<Name>) -> Result<IndexParameters> {
    let options = option::with_options(p)?;
    Ok(IndexParameters { include, options, tablespace: words::after(p, "USING INDEX TABLESPACE", Parser::col_id)? })
}

fn exclusion(p: &mut Parser) -> Result<Box<Exclusion>> {
    let access_method = p.optional(Keyword::Using, Parser::col_id)?;
    let elements = p.parenthesized_list(|p| {
        let key = dml::index_element(p)?;
        p.expect(Keyword::With)?;
        Ok((key, option::operator(p)?))
    })?;
    let include = included_columns(p)?;
    let index = index_parameters(p, include)?;
    let filter = p.optional(Keyword::Where, |p| p.parenthesized(expr::expr))?;
    Ok(Box::new(Exclusion { access_method, elements, index, filter }))
}

fn references(p: &mut Parser, columns: Vec<Name>) -> Result<ConstraintKind> {
    p.expect(Keyword::References)?;
    let table = names::qualified_name(p)?;
    let referenced_columns = names::optional_column_names(p)?;
    if words::at(p, "MATCH PARTIAL") {
        return Err(p.error_at(ErrorKind::NotSupported, "MATCH PARTIAL not yet implemented", p.position()));
    }
    let match_full = words::choose(p, [("MATCH FULL", true), ("MATCH SIMPLE", false)])?.unwrap_or(false);
    let (mut on_update, mut on_delete, mut on_delete_columns) = (None, None, Vec::new());
    while (on_update.is_none() || on_delete.is_none()) && p.at(Keyword::On) {
        let position = p.position();
        p.advance();
        let is_update = on_update.is_none() && p.eat(Keyword::Update);
        if !is_update && (on_delete.is_some() || !p.eat(Keyword::Delete)) {
            return Err(p.unexpected());
        }
        let (action, columns) = referential_action(p)?;
        if !is_update {
            (on_delete, on_delete_columns) = (Some(action), columns);
        } else if columns.is_empty() {
            on_update = Some(action);
        } else {
            let message = format!("a column list with {} is only supported for ON DELETE actions", action.keywords());
            return Err(p.error_at(ErrorKind::NotSupported, message, position));
        }
    }
    Ok(ConstraintKind::ForeignKey(Box::new(ForeignKey {
        columns,
        table,
        referenced_columns,
        match_full,
        on_update: on_update.unwrap_or(ReferentialAction::NoAction),
        on_delete: on_delete.unwrap_or(ReferentialAction::NoAction),
        on_delete_columns,
    })))
}

fn referential_action(p: &mut Parser) -> Result<(ReferentialAction, Vec<Name>)> {
    let action: ReferentialAction = words::phrase(p)?;
    let sets_columns = matches!(action, ReferentialAction::SetNull | ReferentialAction::SetDefault);
    Ok((action, if sets_columns { names::optional_column_names(p)? } else { Vec::new() }))
}
