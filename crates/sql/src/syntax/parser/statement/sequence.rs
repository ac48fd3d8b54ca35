//! CREATE SEQUENCE, and the options of sequences and identity columns.
//!
//! Invariant: every number fits into a `bigint`. Other numbers get the errors of that type's input function.

use super::option::{at_number, number};
use super::words::{self, clause, eat};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, names, types};
use crate::syntax::tree::{CreateSequence, OptionValue, Persistence, SequenceOption, Statement};
use atoll_model::{Error, ErrorKind, Result};

pub(super) fn create_sequence(p: &mut Parser, persistence: Persistence) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = names::qualified_name(p)?;
    let options = words::repeat(p, option)?;
    Ok(Statement::CreateSequence(Box::new(CreateSequence { name, persistence, if_not_exists, options })))
}

/// Parses an option if it is present.
pub(super) fn option(p: &mut Parser) -> Result<Option<SequenceOption>> {
    let option = if p.eat(Keyword::As) {
        SequenceOption::As(Box::new(types::simple_type_name(p)?))
    } else if eat(p, "INCREMENT BY") || eat(p, "INCREMENT") {
        SequenceOption::Increment(bigint(p)?)
    } else if eat(p, "MINVALUE") {
        SequenceOption::MinValue(Some(bigint(p)?))
    } else if eat(p, "MAXVALUE") {
        SequenceOption::MaxValue(Some(bigint(p)?))
    } else if eat(p, "START WITH") || eat(p, "START") {
        SequenceOption::Start(bigint(p)?)
    } else if eat(p, "RESTART") {
        SequenceOption::Restart(if p.eat(Keyword::With) || at_number(p) { Some(bigint(p)?) } else { None })
    } else if eat(p, "CACHE") {
        SequenceOption::Cache(bigint(p)?)
    } else if clause(p, "OWNED BY")? {
        let column = names::any_name(p)?;
        let is_none = column.qualifiers.is_empty() && column.name == "none";
        SequenceOption::OwnedBy((!is_none).then_some(column))
    } else if clause(p, "SEQUENCE NAME")? {
        SequenceOption::Name(names::any_name(p)?)
    } else {
        let without_arguments = [
            ("CYCLE", SequenceOption::Cycle(true)),
            ("NO CYCLE", SequenceOption::Cycle(false)),
            ("NO MINVALUE", SequenceOption::MinValue(None)),
            ("NO MAXVALUE", SequenceOption::MaxValue(None)),
            ("LOGGED", SequenceOption::Logged(true)),
            ("UNLOGGED", SequenceOption::Logged(false)),
        ];
        return words::choose(p, without_arguments);
    };
    Ok(Some(option))
}

fn bigint(p: &mut Parser) -> Result<i64> {
    let text = match number(p)? {
        OptionValue::Integer(value) => return Ok(i64::from(value)),
        other => other.to_string(),
    };
    text.parse().map_err(|_| {
        if text.contains(['.', 'e', 'E']) {
            Error::new(ErrorKind::InvalidText, format!("invalid input syntax for type bigint: \"{text}\""))
        } else {
            Error::new(ErrorKind::NumericOutOfRange, format!("value \"{text}\" is out of range for type bigint"))
        }
    })
}
