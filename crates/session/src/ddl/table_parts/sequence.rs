//! Binds standalone sequences and the sequences of serial and identity columns.
//!
//! Invariant: the range of a sequence lies within that of its type, and contains its start value. A sequence whose
//! increment or limits change gets a new counter, so a rollback restores the old one.

use crate::ddl::clauses::options::invalid;
use crate::ddl::clauses::types;
use crate::ddl::names::{split_column, wrong_kind};
use crate::ddl::{Binder, BoundDdl, DdlStep, object, undefined_table};
use atoll_model::{
    CatalogCommand, Column, Error, ErrorKind, NewSequence, ObjectCommand, ObjectId, RelationName, Result, Sequence,
    SequenceTraits, SqlType, TableChange, choose_name,
};
use atoll_sql::syntax::tree::{CreateSequence, QualifiedName, SequenceOption};
use std::collections::HashSet;

pub(crate) fn create_sequence(binder: &Binder<'_>, create: &CreateSequence) -> Result<BoundDdl> {
    // The name determines whether the sequence is temporary. An unlogged sequence is as durable as any other.
    let CreateSequence { name, persistence: _, if_not_exists, options } = create;
    let name = binder.new_relation_name(name, create.if_not_exists)?;
    if *if_not_exists && binder.catalog.names().contains_key(&name) {
        return Ok(BoundDdl::skipped_existing("CREATE SEQUENCE", &name));
    }
    let traits =
        SequenceTraits { ty: Some(declared_type(options)?.unwrap_or(SqlType::Int8)), ..SequenceTraits::default() };
    let new = define(name.clone(), traits, None, options)?;
    let restart = restart_value(&new, options);
    let mut bound = BoundDdl::single("CREATE SEQUENCE", CatalogCommand::CreateSequence(new));
    if restart.is_some() {
        bound.steps.push(DdlStep::Restart { sequence: name.clone(), value: restart });
    }
    set_owning_column(binder, &name, options, &mut bound)?;
    Ok(bound)
}

pub(crate) fn alter_sequence(
    binder: &Binder<'_>,
    name: &QualifiedName,
    if_exists: bool,
    options: &[SequenceOption],
) -> Result<BoundDdl> {
    let mut bound = BoundDdl::empty("ALTER SEQUENCE");
    if if_exists && binder.find_relation(name)?.is_none() {
        return Ok(BoundDdl::skipped_missing(bound.tag, &name.name));
    }
    object::check_owner(binder, &object::relation(binder, name)?)?;
    let sequence =
        binder.catalog.sequence(binder.relation_name(name)?).ok_or_else(|| wrong_kind(&name.name, "sequence"))?;
    alter(binder, sequence, options, &mut bound)?;
    Ok(bound)
}

/// Changes the options of a sequence whose owner has been checked.
pub(crate) fn alter(
    binder: &Binder<'_>,
    old: &Sequence,
    options: &[SequenceOption],
    bound: &mut BoundDdl,
) -> Result<()> {
    let ty = declared_type(options)?.unwrap_or_else(|| old.data_type());
    if old.traits.identity && options.iter().any(|option| matches!(option, SequenceOption::OwnedBy(_))) {
        bound.warning("01000", "OWNED BY has no effect on an identity sequence".to_owned());
        return redefine(old, ty, options, bound);
    }
    redefine(old, ty, options, bound)?;
    set_owning_column(binder, &old.name, options, bound)
}

/// Turns the sequence of an identity column into an ordinary owned sequence.
pub(crate) fn clear_identity(old: &Sequence, bound: &mut BoundDdl) -> Result<()> {
    let traits = SequenceTraits { identity: false, ..old.traits.clone() };
    define(old.name.clone(), traits, Some(old), &[]).map(|new| bound.object(ObjectCommand::AlterSequence(new)))
}

/// Gives the sequence of an identity column the column's new type. That of a serial column keeps its type.
pub(crate) fn follow_column_type(
    binder: &Binder<'_>,
    table: &atoll_model::Table,
    column: &Column,
    ty: &SqlType,
    bound: &mut BoundDdl,
) -> Result<()> {
    let Some(sequence) = binder.catalog.sequences().of_column(column) else { return Ok(()) };
    if binder.catalog.sequences().is_identity(column) {
        return redefine(sequence, ty.clone(), &[], bound);
    }
    if range_of(ty).is_none() {
        let default = Some(next_value(binder, sequence));
        bound.alter(table, TableChange::SetDefault { column: column.name.clone(), default });
    }
    Ok(())
}

/// Returns the stored text of a default that takes its values from a sequence.
pub(super) fn next_value(binder: &Binder<'_>, sequence: &Sequence) -> String {
    use atoll_sql::syntax::build;
    build::call("nextval", [build::string(&crate::ddl::table_name(binder.catalog, &sequence.name).to_string())])
        .to_string()
}

fn redefine(old: &Sequence, ty: SqlType, options: &[SequenceOption], bound: &mut BoundDdl) -> Result<()> {
    let new = define(old.name.clone(), SequenceTraits { ty: Some(ty), ..old.traits.clone() }, Some(old), options)?;
    let value = restart_value(&new, options);
    let keeps_values = (new.increment, new.min, new.max, new.cycle) == (old.increment, old.min, old.max, old.cycle);
    if !keeps_values
        || (new.start, new.traits.cache) != (old.start, old.traits.cache)
        || new.traits.ty != Some(old.data_type())
    {
        bound.object(ObjectCommand::AlterSequence(new));
    }
    if value.is_some() || !keeps_values {
        bound.apply(CatalogCommand::RestartSequence { name: old.name.clone() });
        bound.steps.push(DdlStep::Restart { sequence: old.name.clone(), value });
    }
    Ok(())
}

/// Applies OWNED BY. The sequence then has the owner of the table.
fn set_owning_column(
    binder: &Binder<'_>,
    sequence: &RelationName,
    options: &[SequenceOption],
    bound: &mut BoundDdl,
) -> Result<()> {
    for option in options {
        let (name, column) = match option {
            SequenceOption::OwnedBy(Some(name)) => split_column(name)?,
            SequenceOption::OwnedBy(None) => {
                bound.object(ObjectCommand::DisownSequence(sequence.clone()));
                continue;
            }
            _ => continue,
        };
        let ObjectId::Relation(id) = object::relation(binder, &name)? else {
            return Err(wrong_kind(&name.name, "table"));
        };
        let table = binder.catalog.relation_name(id).ok_or_else(|| undefined_table(&name.name))?.clone();
        if table.schema() != sequence.schema() {
            let message = "sequence must be in same schema as table it is linked to";
            return Err(Error::new(ErrorKind::NotInPrerequisiteState, message));
        }
        let change = TableChange::OwnSequence { column, sequence: sequence.clone() };
        bound.apply(CatalogCommand::AlterTable { table, change });
    }
    Ok(())
}

/// Defines the sequence of an identity column. Without SEQUENCE NAME, it gets PostgreSQL's default name.
pub(crate) fn define_owned(
    binder: &Binder<'_>,
    table: &RelationName,
    column: &str,
    ty: &SqlType,
    options: &[SequenceOption],
) -> Result<NewSequence> {
    let mut name = choose_name(table, column, "seq", |name| binder.catalog.names().contains_key(&table.sibling(name)));
    for option in options {
        match option {
            SequenceOption::Name(given) => name = binder.relation_name(given)?.to_string(),
            SequenceOption::As(_) => return Err(redundant_option()),
            SequenceOption::OwnedBy(Some(_)) | SequenceOption::Restart(Some(_)) => {
                return Err(Error::unsupported(format!("{option} is not supported for a new identity column")));
            }
            _ => {}
        }
    }
    define(table.sibling(&name), SequenceTraits { ty: Some(ty.clone()), cache: None, identity: true }, None, options)
}

/// Defines the sequence of a serial column.
pub(super) fn define_serial(
    binder: &Binder<'_>,
    table: &RelationName,
    column: &str,
    ty: &SqlType,
) -> Result<NewSequence> {
    let mut sequence = define_owned(binder, table, column, ty, &[])?;
    sequence.traits.identity = false;
    Ok(sequence)
}

/// Resolves the option AS of CREATE SEQUENCE or ALTER SEQUENCE.
fn declared_type(options: &[SequenceOption]) -> Result<Option<SqlType>> {
    let found = options.iter().find_map(|option| match option {
        SequenceOption::As(name) => Some(types::sql_type(name)),
        SequenceOption::Name(_) => Some(Err(Error::new(ErrorKind::Syntax, "invalid sequence option SEQUENCE NAME"))),
        _ => None,
    });
    found.transpose()
}

fn restart_value(sequence: &NewSequence, options: &[SequenceOption]) -> Option<i64> {
    options.iter().find_map(|option| match option {
        SequenceOption::Restart(value) => Some(value.unwrap_or(sequence.start)),
        _ => None,
    })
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

/// Applies the options that determine the values of a sequence. The others default to those of `old`.
fn define(
    name: RelationName,
    mut traits: SequenceTraits,
    old: Option<&Sequence>,
    options: &[SequenceOption],
) -> Result<NewSequence> {
    let subject = if traits.identity { "identity column" } else { "sequence" };
    let ty = traits.ty.clone().unwrap_or(SqlType::Int8);
    let (least, greatest) =
        range_of(&ty).ok_or_else(|| invalid(format!("{subject} type must be smallint, integer, or bigint")))?;
    let mut increment = 1;
    let mut start = None;
    let mut min = None;
    let mut max = None;
    let mut cycle = false;
    if let Some((old, limits)) = old.and_then(|old| Some((old, range_of(&old.data_type())?))) {
        (increment, start, cycle) = (old.increment, Some(old.start), old.cycle);
        // A limit of the old type becomes that of the new type.
        min = Some(if old.min == limits.0 { least } else { old.min });
        max = Some(if old.max == limits.1 { greatest } else { old.max });
    }
    let mut seen = HashSet::new();
    for option in options {
        match *option {
            _ if !seen.insert(std::mem::discriminant(option)) => return Err(redundant_option()),
            SequenceOption::Increment(0) => return Err(invalid("INCREMENT must not be zero")),
            SequenceOption::Increment(value) => increment = value,
            SequenceOption::MinValue(value) => min = value,
            SequenceOption::MaxValue(value) => max = value,
            SequenceOption::Start(value) => start = Some(value),
            SequenceOption::Cycle(value) => cycle = value,
            SequenceOption::Cache(size @ ..=0) => {
                return Err(invalid(format!("CACHE ({size}) must be greater than zero")));
            }
            SequenceOption::Cache(size) => traits.cache = Some(size),
            _ => {}
        }
    }
    let min = min.unwrap_or(if increment > 0 { 1 } else { least });
    let max = max.unwrap_or(if increment > 0 { greatest } else { -1 });
    for (option, value) in [("MAXVALUE", max), ("MINVALUE", min)] {
        if !(least..=greatest).contains(&value) {
            return Err(invalid(format!("{option} ({value}) is out of range for sequence data type {ty}")));
        }
    }
    if min >= max {
        return Err(invalid(format!("MINVALUE ({min}) must be less than MAXVALUE ({max})")));
    }
    let start = start.unwrap_or(if increment > 0 { min } else { max });
    check_within_limits("START", start, min, max)?;
    Ok(NewSequence { name, start, increment, min, max, cycle, traits })
}

/// Checks the value of the option START or RESTART.
pub(crate) fn check_within_limits(option: &str, value: i64, min: i64, max: i64) -> Result<()> {
    if value < min {
        return Err(invalid(format!("{option} value ({value}) cannot be less than MINVALUE ({min})")));
    }
    if value > max {
        return Err(invalid(format!("{option} value ({value}) cannot be greater than MAXVALUE ({max})")));
    }
    Ok(())
}

fn redundant_option() -> Error {
    Error::new(ErrorKind::Syntax, "conflicting or redundant options")
}
