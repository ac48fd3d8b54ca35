//! Binds standalone sequences and the sequences of serial and identity columns.
//!
//! Invariant: the range of a sequence lies within that of its type, and contains its start value.

use super::names::split_column;
use super::options::invalid;
use super::{Binder, BoundDdl, DdlStep, types, undefined_table};
use atoll_model::{
    CatalogCommand, Error, ErrorKind, NewSequence, RelationName, Result, SqlType, TableChange, choose_name,
};
use atoll_sql::syntax::tree::{CreateSequence, Persistence, QualifiedName, SequenceOption};
use std::collections::HashSet;

pub(super) fn create_sequence(binder: &Binder<'_>, create: &CreateSequence) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let CreateSequence { name, persistence, if_not_exists, options } = create;
    match persistence {
        Persistence::Permanent => {}
        Persistence::Temporary => return Err(Error::unsupported("temporary sequences are not supported")),
        Persistence::Unlogged => return Err(Error::unsupported("UNLOGGED sequences are not supported")),
    }
    let name = binder.new_name(name)?;
    if *if_not_exists && catalog.names.contains_key(&name) {
        return Ok(BoundDdl::skipped_existing("CREATE SEQUENCE", &name));
    }
    let mut ty = SqlType::Int8;
    for option in options {
        match option {
            SequenceOption::As(name) => ty = types::sql_type(name)?,
            SequenceOption::Name(_) => {
                return Err(Error::new(ErrorKind::Syntax, "invalid sequence option SEQUENCE NAME"));
            }
            _ => {}
        }
    }
    let range = range_of(&ty).ok_or_else(|| invalid("sequence type must be smallint, integer, or bigint"))?;
    Ok(BoundDdl::single("CREATE SEQUENCE", CatalogCommand::CreateSequence(define(name, &ty, range, options)?)))
}

pub(super) fn alter_sequence(
    binder: &Binder<'_>,
    name: &QualifiedName,
    if_exists: bool,
    options: &[SequenceOption],
) -> Result<BoundDdl> {
    let catalog = binder.catalog;
    let mut bound = BoundDdl::empty("ALTER SEQUENCE");
    let name = binder.relation_name(name)?;
    let Some(sequence) = catalog.sequence(&name) else {
        return if if_exists { Ok(BoundDdl::skipped_missing(bound.tag, &name)) } else { Err(undefined_table(&name)) };
    };
    reject_repeated(options)?;
    for option in options {
        match option {
            SequenceOption::Restart(value) => {
                let (value, min, max) = (value.unwrap_or(sequence.start), sequence.min, sequence.max);
                if !(min..=max).contains(&value) {
                    return Err(invalid(format!(
                        "RESTART value ({value}) must be between MINVALUE ({min}) and MAXVALUE ({max})"
                    )));
                }
                bound.apply(CatalogCommand::RestartSequence { name: name.clone() });
                bound.steps.push(DdlStep::Restart { sequence: name.clone(), value });
            }
            SequenceOption::OwnedBy(Some(owner)) => {
                let (table, column) = split_column(owner)?;
                let change = TableChange::OwnSequence { column, sequence: name.clone() };
                bound.apply(CatalogCommand::AlterTable { table: binder.relation_name(&table)?, change });
            }
            SequenceOption::OwnedBy(None) if sequence.owned_by.is_none() => {}
            SequenceOption::OwnedBy(None) => bound.warning(
                "01000",
                format!("OWNED BY NONE has no effect: sequence \"{name}\" is still dropped with its column"),
            ),
            other => {
                return Err(Error::unsupported(format!("ALTER SEQUENCE … {other} is not supported"))
                    .hint("Drop the sequence and create it again."));
            }
        }
    }
    Ok(bound)
}

/// Defines the sequence of a serial or identity column. Without SEQUENCE NAME, it gets PostgreSQL's default name.
pub(super) fn define_owned(
    binder: &Binder<'_>,
    table: &RelationName,
    column: &str,
    ty: &SqlType,
    options: &[SequenceOption],
) -> Result<NewSequence> {
    let catalog = binder.catalog;
    let range = range_of(ty).ok_or_else(|| invalid("identity column type must be smallint, integer, or bigint"))?;
    let mut name =
        table.sibling(&choose_name(table, column, "seq", |name| catalog.names.contains_key(&table.sibling(name))));
    for option in options {
        match option {
            SequenceOption::Name(given) => name = table.sibling(&binder.relation_name(given)?),
            SequenceOption::As(_) => return Err(redundant_option()),
            _ => {}
        }
    }
    define(name, ty, range, options)
}

/// Returns the least and the greatest value of an integer type.
fn range_of(ty: &SqlType) -> Option<(i64, i64)> {
    match ty {
        SqlType::Int2 => Some((i16::MIN.into(), i16::MAX.into())),
        SqlType::Int4 => Some((i32::MIN.into(), i32::MAX.into())),
        SqlType::Int8 => Some((i64::MIN, i64::MAX)),
        _ => None,
    }
}

/// Applies all options but the name and the type, which the caller has resolved.
fn define(
    name: RelationName,
    ty: &SqlType,
    (type_min, type_max): (i64, i64),
    options: &[SequenceOption],
) -> Result<NewSequence> {
    reject_repeated(options)?;
    let (mut increment, mut start, mut min, mut max, mut cycle) = (1, None, None, None, false);
    for option in options {
        match *option {
            SequenceOption::Increment(value) => increment = value,
            SequenceOption::MinValue(value) => min = value,
            SequenceOption::MaxValue(value) => max = value,
            SequenceOption::Start(value) => start = Some(value),
            SequenceOption::Cycle(value) => cycle = value,
            SequenceOption::Cache(..=0) => return Err(invalid("CACHE must be greater than zero")),
            SequenceOption::Cache(_)
            | SequenceOption::As(_)
            | SequenceOption::Name(_)
            | SequenceOption::OwnedBy(None) => {}
            SequenceOption::OwnedBy(Some(_)) => {
                return Err(Error::unsupported("OWNED BY is not supported in CREATE SEQUENCE")
                    .hint("Declare the column as serial or GENERATED … AS IDENTITY."));
            }
            SequenceOption::Restart(_) | SequenceOption::Logged(_) => {
                return Err(Error::unsupported(format!("{option} is not supported for a new sequence")));
            }
        }
    }
    if increment == 0 {
        return Err(invalid("INCREMENT must not be zero"));
    }
    let min = min.unwrap_or(if increment > 0 { 1 } else { type_min });
    let max = max.unwrap_or(if increment > 0 { type_max } else { -1 });
    if min < type_min || max > type_max || min >= max {
        return Err(invalid(format!(
            "MINVALUE ({min}) must be less than MAXVALUE ({max}), and both must be in range for type {ty}"
        )));
    }
    let start = start.unwrap_or(if increment > 0 { min } else { max });
    if start < min {
        return Err(invalid(format!("START value ({start}) cannot be less than MINVALUE ({min})")));
    }
    if start > max {
        return Err(invalid(format!("START value ({start}) cannot be greater than MAXVALUE ({max})")));
    }
    Ok(NewSequence { name, start, increment, min, max, cycle })
}

fn reject_repeated(options: &[SequenceOption]) -> Result<()> {
    let mut seen = HashSet::new();
    let is_distinct = options.iter().all(|option| seen.insert(std::mem::discriminant(option)));
    if is_distinct { Ok(()) } else { Err(redundant_option()) }
}

fn redundant_option() -> Error {
    Error::new(ErrorKind::Syntax, "conflicting or redundant options")
}
