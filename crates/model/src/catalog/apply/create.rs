//! CREATE TABLE, and the columns that ALTER TABLE adds.

use super::{leaderless, limits, names};
use crate::catalog::{
    Allocation, Catalog, Check, Column, Generated, NamedObject, NewColumn, NewTable, ROW_ID_COLUMN, Table,
};
use crate::{ColumnId, Error, ErrorKind, ExactType, RelationId, Result, SqlType, Value};
use std::sync::Arc;

impl Catalog {
    pub(super) fn set_cache_ttl(&mut self, table: RelationId, seconds: Option<u64>) {
        match seconds {
            Some(seconds) => self.cache_ttls.insert(table, seconds),
            None => self.cache_ttls.remove(&table),
        };
    }

    pub(super) fn create_table(&mut self, new: &NewTable) -> Result<()> {
        names::check(&new.name)?;
        self.check_name_unused(&new.name)?;
        limits::check("tables", self.tables.len(), limits::MAX_RELATIONS)?;
        let mut table = Table {
            replication: new.replication.clone(),
            read_balance: new.read_balance,
            on_replica_down: new.on_replica_down,
            ..Table::new(RelationId(self.fresh_id()?), new.name.clone(), vec![])
        };
        self.names.insert(new.name.clone(), NamedObject::Table(table.id));
        for column in &new.columns {
            if table.position_of(&column.name).is_some() {
                return Err(Error::new(
                    ErrorKind::DuplicateColumn,
                    format!("column \"{}\" specified more than once", column.name),
                ));
            }
            self.add_column(&mut table, column)?;
        }
        self.add_siblings_column(&mut table)?;
        self.add_key(&mut table, new.primary_key.as_ref())?;
        for unique in &new.uniques {
            self.add_index(&mut table, unique)?;
        }
        let sites = new.sites.iter().map(|s| self.site_named(s)).collect::<Result<Vec<_>>>()?;
        let allocation = if self.places_on_default_groups(new) {
            let may_spread = new.may_start_unspread && self.starts_tables_together();
            Allocation { may_spread, ..Allocation::DEFAULT_GROUPS }
        } else {
            Allocation::new(sites, new.replicas)
        };
        self.fragment_table(&mut table, new, &allocation)?;
        self.set_auto_split(&mut table, new.auto_split)?;
        // A detached partition or a changefeed's progress table inherits a default group, but is not bound to it.
        let inherits_default = new.fragmentation == crate::NewFragmentation::Replicated
            && !new.has_explicit_replication
            && matches!(allocation.sites[..], [site] if self.is_default_group(site));
        self.allocations.insert(table.id, if inherits_default { Allocation::DEFAULT_GROUPS } else { allocation });
        self.set_cache_ttl(table.id, new.cache_ttl);
        for (name, expression) in &new.checks {
            add_check(&mut table, name, expression)?;
        }
        for key in &new.foreign_keys {
            let key = self.bind_foreign_key(&table, key)?;
            table.foreign_keys.push(key);
        }
        self.add_derivation_constraints(&mut table)?;
        self.tables.insert(table.id, Arc::new(table));
        Ok(())
    }

    /// Appends a column to the table and creates its identity sequence, if it has one.
    pub(super) fn add_column(&mut self, table: &mut Table, new: &NewColumn) -> Result<()> {
        names::check(&new.name)?;
        if new.name == ROW_ID_COLUMN {
            return Err(Error::new(ErrorKind::DuplicateColumn, format!("column name \"{}\" is reserved", new.name)));
        }
        limits::check("columns in a table", table.columns.len(), limits::MAX_COLUMNS)?;
        check_type(&new.name, &new.ty)?;
        if !value_has_type(&new.ty, &new.missing) {
            return Err(Error::new(
                ErrorKind::DatatypeMismatch,
                format!("column \"{}\" is of type {} but its default value is of a different type", new.name, new.ty),
            ));
        }
        let id = ColumnId(table.next_column);
        table.next_column = table
            .next_column
            .checked_add(1)
            .ok_or_else(|| Error::new(ErrorKind::ProgramLimit, "all column numbers of this table have been used"))?;
        let generated = match &new.identity {
            None => None,
            Some((always, sequence)) => {
                if !matches!(new.ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8) {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        "identity column type must be smallint, integer, or bigint",
                    ));
                }
                let mut sequence = sequence.clone();
                if self.names.contains_key(&sequence.name) {
                    sequence.name = table.name.sibling(&self.choose_name(&table.name, &new.name, "seq"));
                }
                let sequence = self.create_sequence(&sequence, Some((table.id, id)))?;
                Some(if *always { Generated::Always(sequence) } else { Generated::ByDefault(sequence) })
            }
        };
        table.columns.push(Column {
            id,
            name: new.name.clone(),
            ty: new.ty.clone(),
            declared: new.declared,
            collation: new.collation.clone(),
            not_null: new.not_null || generated.is_some(),
            not_null_name: None,
            default: new.default.clone(),
            expression: new.expression.clone(),
            missing: new.missing.clone(),
            generated,
            hidden: new.hidden,
        });
        new.merge.map_or(Ok(()), |merge| leaderless::set_merge_function(table, id, merge))
    }

    /// Adds the primary key, or a hidden row ID column if the table declares none.
    pub(super) fn add_key(&mut self, table: &mut Table, key: Option<&(Option<String>, Vec<String>)>) -> Result<()> {
        let Some((name, columns)) = key else {
            let id = ColumnId(table.next_column);
            table.next_column += 1;
            table.columns.push(Column {
                not_null: true,
                hidden: true,
                ..Column::new(id, ROW_ID_COLUMN, SqlType::Int8)
            });
            table.key = vec![id];
            return Ok(());
        };
        if columns.is_empty() {
            return Err(Error::new(ErrorKind::Syntax, "a primary key must have at least one column"));
        }
        table.key = table.bind(columns, missing_key_column_error)?;
        for id in &table.key {
            check_indexable(table, *id)?;
        }
        for column in &mut table.columns {
            column.not_null |= table.key.contains(&column.id);
        }
        let name = match name {
            Some(name) => name.clone(),
            None => self.choose_name(&table.name, "", "pkey"),
        };
        self.register_index_name(table, &name)?;
        table.primary_key = Some(name);
        self.enforce_primary_key(table)
    }

    /// Registers the name of an index, which must not be used by any other relation.
    pub(super) fn register_index_name(&mut self, table: &Table, name: &str) -> Result<()> {
        names::check(name)?;
        self.check_name_unused(&table.name.sibling(name))?;
        self.names.insert(table.name.sibling(name), NamedObject::Index(table.id));
        Ok(())
    }
}

/// Adds a CHECK constraint.
pub(super) fn add_check(table: &mut Table, name: &str, expression: &str) -> Result<()> {
    names::check(name)?;
    limits::check("constraints on a table", table.checks.len() + table.foreign_keys.len(), limits::MAX_CONSTRAINTS)?;
    if table.has_constraint(name) {
        return Err(duplicate_constraint_error(table, name));
    }
    table.checks.push(Check::new(name, expression));
    Ok(())
}

pub(super) fn duplicate_constraint_error(table: &Table, name: &str) -> Error {
    Error::new(
        ErrorKind::DuplicateObject,
        format!("constraint \"{name}\" for relation \"{}\" already exists", table.name),
    )
}

pub(super) fn missing_key_column_error(name: &str) -> Error {
    Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in key does not exist"))
}

/// Checks that a table column can have type `ty`.
fn check_type(column: &str, ty: &SqlType) -> Result<()> {
    match ty {
        SqlType::Numeric(Some((precision, scale))) => {
            if !(1..=38).contains(precision) {
                return Err(Error::new(
                    if *precision == 0 { ErrorKind::InvalidParameterValue } else { ErrorKind::NotSupported },
                    format!("NUMERIC precision {precision} must be between 1 and 38"),
                ));
            }
            if *scale < 0 || *scale as u8 > *precision {
                return Err(Error::new(
                    ErrorKind::InvalidParameterValue,
                    format!("NUMERIC scale {scale} must be between 0 and precision {precision}"),
                ));
            }
            Ok(())
        }
        SqlType::Varchar(Some(0)) | SqlType::Char(0) => {
            Err(Error::new(ErrorKind::InvalidParameterValue, "length for type character must be at least 1"))
        }
        SqlType::Array(item) | SqlType::Exact(ExactType::Array(item)) => match item.as_ref() {
            SqlType::Array(_) | SqlType::Exact(ExactType::Array(_)) => {
                Err(Error::unsupported(format!("column \"{column}\": arrays of arrays are not supported")))
            }
            item => check_type(column, item),
        },
        _ => Ok(()),
    }
}

/// Checks that a column's type has a sort order, which keys, indexes and fragmentation require.
pub(super) fn check_indexable(table: &Table, id: ColumnId) -> Result<()> {
    let Some(column) = table.columns.iter().find(|c| c.id == id) else { return Ok(()) };
    let mut ty = &column.ty;
    if let SqlType::Array(item) | SqlType::Exact(ExactType::Array(item)) = ty {
        ty = item;
    }
    if matches!(ty, SqlType::Json | SqlType::Interval) {
        return Err(Error::new(
            ErrorKind::UndefinedObject,
            format!("data type {ty} has no default operator class for access method \"btree\""),
        ));
    }
    Ok(())
}

/// Returns the type in which a derived table stores the column that references its parent, if the types are compatible.
/// The column is exact only if the parent's is, because both must order and hash their values alike.
pub(super) fn derived_column_type(declared: SqlType, parent: SqlType) -> Option<SqlType> {
    if declared.to_string() == parent.to_string() {
        return Some(parent);
    }
    let is_jsonb = |ty: &SqlType| [SqlType::Jsonb, SqlType::Array(Box::new(SqlType::Jsonb))].contains(&ty.base());
    match parent {
        _ if declared.base().arrow() != parent.base().arrow() => None,
        // Exact `jsonb` values are not ordered by their text.
        SqlType::Exact(_) => (is_jsonb(&declared) == is_jsonb(&parent)).then_some(declared),
        _ => Some(declared.base()).filter(|base| base.to_string() == declared.to_string()),
    }
}

/// Returns true if equal values of two types have the same hash.
pub(super) fn hashes_alike(own: &SqlType, parent: &SqlType) -> bool {
    [own, parent].iter().all(|ty| matches!(ty, SqlType::Int2 | SqlType::Int4 | SqlType::Int8))
        || derived_column_type(own.clone(), parent.clone()).as_ref() == Some(own)
}

/// Returns true if `value` is NULL or has type `ty`.
pub(super) fn value_has_type(ty: &SqlType, value: &Value) -> bool {
    match (ty, value) {
        (_, Value::Null) => true,
        (SqlType::Array(item), Value::Array(items)) => items.iter().all(|value| value_has_type(item, value)),
        (SqlType::Exact(_), Value::Exact(value)) => SqlType::Exact(value.ty().clone()).pg_oid() == ty.pg_oid(),
        (ty, Value::Text(_)) => ty.has_text_values(),
        pair => matches!(
            pair,
            (SqlType::Bool, Value::Bool(_))
                | (SqlType::Int2, Value::Int2(_))
                | (SqlType::Int4, Value::Int4(_))
                | (SqlType::Int8, Value::Int8(_))
                | (SqlType::Float4, Value::Float4(_))
                | (SqlType::Float8, Value::Float8(_))
                | (SqlType::Numeric(_), Value::Numeric(..))
                | (SqlType::Bytea, Value::Bytea(_))
                | (SqlType::Date, Value::Date(_))
                | (SqlType::Time(_), Value::Time(_))
                | (SqlType::Timestamp(_), Value::Timestamp(_))
                | (SqlType::TimestampTz(_), Value::TimestampTz(_))
        ),
    }
}
