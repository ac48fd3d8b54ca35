//! The names of objects, DROP and COMMENT.
//!
//! Invariant: [`object_name`] accepts every spelling that any statement has for a kind of object.

use super::words::{self, eat};
use super::{function, operator, role, service};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, names, types};
use crate::syntax::tree::{DropObjects, Object, ObjectKind, ObjectName, Statement};
use atoll_model::Result;

/// The kinds of objects that have a CREATE and a DROP statement with a tree, except roles.
pub(super) const DROPPABLE: &[ObjectKind] = {
    use ObjectKind as O;
    &[
        O::Table,
        O::View,
        O::MaterializedView,
        O::Index,
        O::Sequence,
        O::Schema,
        O::Database,
        O::Type,
        O::Domain,
        O::Function,
        O::Procedure,
        O::Routine,
        O::Aggregate,
        O::Operator,
        O::Cast,
        O::Trigger,
        O::Policy,
        O::Extension,
        O::Collation,
        O::Publication,
        O::Statistics,
        O::EventTrigger,
        O::TextSearchConfiguration,
        O::TextSearchDictionary,
        O::Site,
        O::Topic,
        O::Consumer,
        O::Endpoint,
    ]
};

pub(super) fn object_name(p: &mut Parser, kind: ObjectKind) -> Result<ObjectName> {
    use ObjectKind as O;
    let position = p.position();
    Ok(match kind {
        O::Table | O::View | O::MaterializedView | O::Index | O::Sequence | O::Collation | O::Column | O::Parameter => {
            ObjectName::Plain(names::any_name(p)?)
        }
        O::Statistics | O::TextSearchConfiguration | O::TextSearchDictionary => ObjectName::Plain(names::any_name(p)?),
        O::Schema
        | O::Database
        | O::Extension
        | O::Publication
        | O::EventTrigger
        | O::Role
        | O::Language
        | O::Tablespace
        | O::ForeignDataWrapper
        | O::ForeignServer => ObjectName::Plain(names::unqualified(p.col_id()?, position)),
        O::Site | O::Consumer => ObjectName::Plain(names::unqualified(words::label(p)?, position)),
        O::Topic => ObjectName::Plain(words::qualified_label(p)?),
        O::Type | O::Domain => ObjectName::Type(Box::new(types::type_name(p)?)),
        O::Function | O::Procedure | O::Routine => ObjectName::Function(Box::new(function::signature(p)?)),
        O::Operator => operator::signature(p)?,
        O::Cast => ObjectName::Cast(Box::new(operator::cast_types(p)?)),
        O::Aggregate => ObjectName::Function(Box::new(function::aggregate_signature(p)?)),
        O::Trigger | O::Policy | O::Constraint => {
            let name = p.col_id()?;
            p.expect(Keyword::On)?;
            // A table or schema can be named `domain`.
            let is_name = p.at_nth(1, Keyword::Is) || p.at_nth(1, '.');
            let on_domain = kind == O::Constraint && !is_name && p.eat(Keyword::Domain);
            ObjectName::Member { name, parent: names::any_name(p)?, on_domain }
        }
        O::Endpoint => ObjectName::Endpoint(service::endpoint_name(p)?),
        O::LargeObject if matches!(p.peek(), TokenKind::Integer(_) | TokenKind::Number) => {
            ObjectName::Number(words::verbatim(p))
        }
        O::LargeObject => return Err(p.unexpected()),
    })
}

/// Parses the kind and the name of an object, as in DROP.
pub(super) fn droppable_object(p: &mut Parser) -> Result<Object> {
    let kind = words::among(p, DROPPABLE)?;
    Ok(Object { kind, name: object_name(p, kind)? })
}

pub(super) fn drop_objects(p: &mut Parser) -> Result<Statement> {
    p.advance();
    if p.eat(Keyword::Role) || p.eat(Keyword::User) || p.eat(Keyword::Group) {
        let if_exists = words::if_exists(p);
        return Ok(Statement::DropRole { roles: role::role_names(p)?, if_exists });
    }
    if words::clause(p, "OWNED BY")? {
        return Ok(Statement::DropOwned { roles: role::role_names(p)?, cascade: words::cascade(p) });
    }
    let kind = words::among(p, DROPPABLE)?;
    let concurrently = kind == ObjectKind::Index && p.eat(Keyword::Concurrently);
    let if_exists = words::if_exists(p);
    let names = match kind {
        ObjectKind::Database
        | ObjectKind::Trigger
        | ObjectKind::Policy
        | ObjectKind::Consumer
        | ObjectKind::Endpoint => {
            vec![object_name(p, kind)?]
        }
        _ => p.comma_list(|p| object_name(p, kind))?,
    };
    let force = kind == ObjectKind::Database && (eat(p, "WITH") || p.at('('));
    if force {
        p.parenthesized_list(|p| p.expect(Keyword::Force))?;
    }
    let has_behavior =
        !matches!(kind, ObjectKind::Database | ObjectKind::Site | ObjectKind::Consumer | ObjectKind::Endpoint);
    let cascade = has_behavior && words::cascade(p);
    Ok(Statement::Drop(DropObjects { kind, names, if_exists, cascade, concurrently, force }))
}

pub(super) fn comment(p: &mut Parser) -> Result<Statement> {
    words::expect(p, "COMMENT ON")?;
    let kind = match words::optional_among(
        p,
        &[ObjectKind::Column, ObjectKind::Constraint, ObjectKind::Role, ObjectKind::LargeObject],
    )? {
        Some(kind) => kind,
        None => words::among(p, DROPPABLE)?,
    };
    let object = Box::new(Object { kind, name: object_name(p, kind)? });
    p.expect(Keyword::Is)?;
    Ok(Statement::Comment { object, text: if p.eat(Keyword::Null) { None } else { Some(p.string()?) } })
}
