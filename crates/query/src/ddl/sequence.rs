//! Binds standalone sequences and the sequences of serial and identity columns.

use super::{Binder, BoundDdl, types};
use crate::pg::parse::AddIdentity;
use atoll_model::{Catalog, CatalogCommand, Error, ErrorKind, NewSequence, Result, SqlType, TableChange, Value};
use datafusion::sql::sqlparser::ast::{DataType, SequenceOptions};

impl Binder<'_> {
    pub(super) fn create_sequence(
        &self,
        name: &str,
        if_not_exists: bool,
        data_type: Option<&DataType>,
        options: &[SequenceOptions],
    ) -> Result<BoundDdl> {
        if if_not_exists && self.catalog.names.contains_key(name) {
            return Ok(BoundDdl::skipped(
                "CREATE SEQUENCE",
                "42P07",
                format!("relation \"{name}\" already exists, skipping"),
            ));
        }
        let ty = data_type.map(types::sql_type).transpose()?.unwrap_or(SqlType::Int8);
        Ok(BoundDdl::single("CREATE SEQUENCE", CatalogCommand::CreateSequence(define(name.into(), &ty, options)?)))
    }

    pub(super) fn alter_sequence(
        &self,
        name: &str,
        if_exists: bool,
        restart: Option<Option<i64>>,
        owned_by: Option<&(String, String)>,
    ) -> Result<BoundDdl> {
        let Some(sequence) = self.catalog.sequence(name) else {
            if if_exists {
                return Ok(BoundDdl::skipped(
                    "ALTER SEQUENCE",
                    "00000",
                    format!("relation \"{name}\" does not exist, skipping"),
                ));
            }
            return Err(super::undefined_table(name));
        };
        let mut bound = BoundDdl::empty("ALTER SEQUENCE");
        if let Some(value) = restart {
            let value = value.unwrap_or(sequence.start);
            if value < sequence.min || value > sequence.max {
                return Err(invalid(format!(
                    "RESTART value ({value}) must be between MINVALUE ({}) and MAXVALUE ({})",
                    sequence.min, sequence.max
                )));
            }
            bound.apply(CatalogCommand::RestartSequence { name: name.into() });
            bound.steps.push(super::DdlStep::Restart { sequence: name.into(), value });
        }
        if let Some((table, column)) = owned_by {
            let change = TableChange::OwnSequence { column: column.clone(), sequence: name.into() };
            bound.apply(CatalogCommand::AlterTable { table: table.clone(), change });
        }
        Ok(bound)
    }

    /// Binds ALTER TABLE … ADD GENERATED … AS IDENTITY.
    pub(super) fn add_identity(&self, identity: &AddIdentity) -> Result<BoundDdl> {
        let AddIdentity { table: name, column, always, sequence, options } = identity;
        let table = self.catalog.table(name).ok_or_else(|| super::undefined_table(name))?;
        let ty = table.position_of(column).map_or(SqlType::Int8, |position| table.columns[position].ty.clone());
        let sequence = match sequence {
            Some(sequence) => define(sequence.clone(), &ty, options)?,
            None => define_owned(self.catalog, name, column, &ty, options)?,
        };
        let change = TableChange::AddIdentity { column: column.clone(), always: *always, sequence };
        Ok(BoundDdl::single("ALTER TABLE", CatalogCommand::AlterTable { table: name.clone(), change }))
    }
}

/// Defines the sequence of a serial or identity column, using PostgreSQL's default name.
pub(super) fn define_owned(
    catalog: &Catalog,
    table: &str,
    column: &str,
    ty: &SqlType,
    options: &[SequenceOptions],
) -> Result<NewSequence> {
    let name = atoll_model::choose_name(table, column, "seq", |name| catalog.names.contains_key(name));
    define(name, ty, options)
}

fn define(name: String, ty: &SqlType, options: &[SequenceOptions]) -> Result<NewSequence> {
    let (type_min, type_max) = match ty {
        SqlType::Int2 => (i64::from(i16::MIN), i64::from(i16::MAX)),
        SqlType::Int4 => (i64::from(i32::MIN), i64::from(i32::MAX)),
        SqlType::Int8 => (i64::MIN, i64::MAX),
        _ => return Err(invalid("sequence type must be smallint, integer, or bigint")),
    };
    let mut increment = 1;
    let (mut start, mut min, mut max, mut cycle) = (None, None, None, false);
    for option in options {
        match option {
            SequenceOptions::IncrementBy(n, _) => increment = parse_integer(n)?,
            SequenceOptions::MinValue(n) => min = n.as_ref().map(parse_integer).transpose()?,
            SequenceOptions::MaxValue(n) => max = n.as_ref().map(parse_integer).transpose()?,
            SequenceOptions::StartWith(n, _) => start = Some(parse_integer(n)?),
            SequenceOptions::Cache(n) => {
                if parse_integer(n)? < 1 {
                    return Err(invalid("CACHE must be greater than zero"));
                }
            }
            SequenceOptions::Cycle(is_no_cycle) => cycle = !*is_no_cycle,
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

fn parse_integer(expr: &datafusion::sql::sqlparser::ast::Expr) -> Result<i64> {
    let text = expr.to_string().replace(' ', "");
    match atoll_model::text::parse(&SqlType::Int8, &text)? {
        Value::Int8(n) => Ok(n),
        _ => Err(invalid(format!("invalid integer value: {text}"))),
    }
}

fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::InvalidParameterValue, message.into())
}
