//! Collects the columns and constraints of a new or altered table, validates them and stores the table.
//!
//! Invariant: a stored table's defaults, generation expressions and CHECK constraints can be bound.

use super::catalog::{Definition, Object, qualified_name};
use super::heap::Heap;
use super::rejection::{reject, unsupported};
use super::scope::Scope;
use super::sequence::Sequence;
use super::{functions, names};
use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::algebra::{Column, ColumnDefault, ExprKind, Index, IndexKey, Modify, Relation, Table, UniqueKey};
use atoll_sql::catalog::{TypeId, Volatility};
use atoll_sql::functions::Environment;
use atoll_sql::syntax::parse_expression;
use atoll_sql::syntax::tree::{
    ColumnDefinition, Constraint, ConstraintAttributes, ConstraintKind, Expr, IndexParameters, Name, SequenceOption,
    TypeName,
};
use atoll_sql::types::{Datum, Type};
use std::collections::BTreeSet;
use std::sync::Arc;

const MAX_COLUMNS: usize = 1600;

/// A unique key whose columns have not been resolved yet.
pub(super) struct NewKey {
    pub name: Option<Name>,
    pub columns: Vec<Name>,
    pub primary: bool,
}

pub(super) struct TableBuilder {
    pub table: Table,
    pub keys: Vec<NewKey>,
    pub checks: Vec<(Option<Name>, Expr)>,
}

fn index_on(column: usize) -> Index {
    Index { keys: vec![IndexKey { is_ordered: true, ..IndexKey::plain(column) }], ..Index::plain([]) }
}

impl TableBuilder {
    /// Starts from an existing table.
    pub fn alter(table: &Table) -> Self {
        TableBuilder { table: table.clone(), keys: Vec::new(), checks: Vec::new() }
    }

    /// Starts a table without columns.
    pub fn create(oid: u32, schema: Name, name: Name) -> Self {
        let table = Table {
            oid,
            row_type_oid: None,
            column_order: Vec::new(),
            schema,
            name,
            columns: vec![],
            unique_keys: vec![],
            pending_not_null: vec![],
            computed: Default::default(),
            indexes: vec![],
            fragment_key: Default::default(),
            checks: vec![],
            view: None,
        };
        TableBuilder { table, keys: Vec::new(), checks: Vec::new() }
    }

    pub fn push_column(&mut self, column: Column) -> Result<()> {
        let name = &column.name;
        if self.table.column_index(name).is_some() {
            return Err(Error::new(ErrorKind::DuplicateColumn, format!("column \"{name}\" specified more than once")));
        }
        if self.table.columns.len() == MAX_COLUMNS {
            let message = format!("tables can have at most {MAX_COLUMNS} columns");
            return Err(Error::new(ErrorKind::TooManyColumns, message));
        }
        if column.ty.id.info().pseudo {
            let message = format!("column \"{name}\" has pseudo-type {}", column.ty.id);
            return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
        }
        self.table.columns.push(column);
        Ok(())
    }

    /// Adds a column with its constraints. The sequence of a serial or identity column is created immediately.
    pub fn add_column(&mut self, scope: &mut Scope<'_>, definition: &ColumnDefinition) -> Result<()> {
        reject(&[
            (definition.collation.is_some(), "COLLATE in a column definition"),
            (definition.compression.is_some(), "COMPRESSION"),
            (!definition.foreign_options.is_empty(), "OPTIONS"),
        ])?;
        let name = &definition.name.name;
        let type_name = definition.ty.as_ref().ok_or_else(|| unsupported("a column without a type"))?;
        let (ty, mut default) = match serial_type(type_name) {
            Some(id) => {
                let sequence = self.add_sequence(scope, name, id, &[])?;
                let next_value = parse_expression(&format!("pg_catalog.nextval('{sequence}'::pg_catalog.regclass)"))?;
                (Type::from(id), Some(ColumnDefault::Expression(next_value)))
            }
            None => (scope.context().type_name(type_name)?, None),
        };
        let conflict = |what: &str| {
            Error::new(ErrorKind::Syntax, format!("{what} for column \"{name}\" of table \"{}\"", self.table.name))
        };
        let mut not_null = default.is_some();
        let mut nullable = false;
        let mut other_constraints = Vec::new();
        for constraint in &definition.constraints {
            let mut new_default = None;
            match &constraint.kind {
                ConstraintKind::Null => nullable = true,
                ConstraintKind::NotNull => not_null = true,
                ConstraintKind::Default(expr) => {
                    scope.context().value(expr, &ty)?;
                    new_default = Some(ColumnDefault::Expression(expr.clone()));
                }
                ConstraintKind::Generated(expr) => new_default = Some(ColumnDefault::Generated(expr.clone())),
                ConstraintKind::Identity(identity) => {
                    not_null = true;
                    let sequence = self.add_sequence(scope, name, ty.id, &identity.options)?;
                    new_default = Some(ColumnDefault::Identity { sequence, always: identity.always });
                }
                _ => other_constraints.push(constraint),
            }
            if default.is_some() && new_default.is_some() {
                return Err(conflict("multiple default values specified"));
            }
            default = default.or(new_default);
        }
        if not_null && nullable {
            return Err(conflict("conflicting NULL/NOT NULL declarations"));
        }
        self.push_column(Column { name: name.clone(), ty, not_null, default, collation: None })?;
        other_constraints.into_iter().try_for_each(|constraint| self.add_constraint(constraint, Some(name)))
    }

    /// Adds a table constraint, or a constraint that was written with `column`.
    pub fn add_constraint(&mut self, constraint: &Constraint, column: Option<&Name>) -> Result<()> {
        reject(&[(constraint.attributes != ConstraintAttributes::default(), "a constraint attribute")])?;
        let name = constraint.name.clone();
        match &constraint.kind {
            ConstraintKind::Check(expr) => self.checks.push((name, expr.clone())),
            ConstraintKind::Unique(key) | ConstraintKind::PrimaryKey(key) => {
                reject(&[
                    (key.nulls_not_distinct, "NULLS NOT DISTINCT"),
                    (key.without_overlaps, "WITHOUT OVERLAPS"),
                    (key.existing_index.is_some(), "USING INDEX"),
                    (key.index != IndexParameters::default(), "an index parameter"),
                ])?;
                let columns = key.columns.iter().chain(column).cloned().collect();
                let primary = matches!(constraint.kind, ConstraintKind::PrimaryKey(_));
                self.keys.push(NewKey { name, columns, primary });
            }
            _ => return Err(unsupported("a foreign key or exclusion constraint")),
        }
        Ok(())
    }

    /// Creates a sequence that the table owns, and returns its object ID.
    fn add_sequence(&self, scope: &mut Scope<'_>, column: &str, ty: TypeId, options: &[SequenceOption]) -> Result<u32> {
        let Table { oid, schema, name, .. } = &self.table;
        let definition = Definition::Sequence(Arc::new(Sequence::new(scope.context(), ty, options)?));
        let name = names::generate(name, &[column], "seq", |name| scope.catalog.find(schema, name).is_some());
        scope.catalog.add(schema, name, definition, Some(*oid))
    }

    /// Stores the table with the given rows. Only the unique keys are checked against them.
    pub fn finish(self, scope: &mut Scope<'_>, rows: Vec<Vec<Datum>>) -> Result<()> {
        let TableBuilder { mut table, keys, checks } = self;
        add_keys(scope, &mut table, keys)?;
        // The backend can restrict any column, so plans use lookups wherever they could.
        table.indexes = (0..table.columns.len()).map(index_on).collect();
        let heap = Arc::new(Heap::build(&table, rows, scope.settings())?);
        // The expressions are bound against the table, so it has to be in the catalog before it is complete.
        store(scope, &table, &heap, BTreeSet::new())?;
        for (name, expr) in checks {
            add_check(scope, &mut table, name, expr)?;
        }
        store(scope, &table, &heap, BTreeSet::new())?;
        let insert = scope.bind_generated(&format!("INSERT INTO {} DEFAULT VALUES", qualified_name(&table)), &[])?;
        let mut result = Ok(());
        insert.root.walk(&mut |relation| {
            if let Relation::Modify(_, modify) = relation {
                result = check_generated_columns(modify);
            }
        });
        result?;
        let uses = functions::named_objects(scope, &insert)?;
        store(scope, &table, &heap, uses)
    }
}

fn store(scope: &mut Scope<'_>, table: &Table, heap: &Arc<Heap>, uses: BTreeSet<u32>) -> Result<()> {
    let definition = Definition::Table(Arc::new(table.clone()), Arc::clone(heap));
    let schema = table.schema.clone();
    let name = table.name.clone();
    scope.catalog.put(Object { oid: table.oid, schema, name, definition, owner: None, uses })
}

fn serial_type(name: &TypeName) -> Option<TypeId> {
    if !name.name.qualifiers.is_empty() || !name.modifiers.is_empty() || !name.array_bounds.is_empty() {
        return None;
    }
    match name.name.name.as_str() {
        "smallserial" | "serial2" => Some(TypeId::INT2),
        "serial" | "serial4" => Some(TypeId::INT4),
        "bigserial" | "serial8" => Some(TypeId::INT8),
        _ => None,
    }
}

/// Adds keys as PostgreSQL does: the primary key comes first, and keys with the same columns are merged.
fn add_keys(scope: &mut Scope<'_>, table: &mut Table, mut keys: Vec<NewKey>) -> Result<()> {
    keys.sort_by_key(|key| !key.primary);
    let mut merged: Vec<NewKey> = Vec::new();
    for key in keys {
        match merged.iter().position(|earlier| !key.primary && earlier.columns == key.columns) {
            Some(index) => merged[index].name = merged[index].name.take().or(key.name),
            None => merged.push(key),
        }
    }
    merged.into_iter().try_for_each(|key| add_key(scope, table, key))
}

fn add_key(scope: &mut Scope<'_>, table: &mut Table, key: NewKey) -> Result<()> {
    if key.primary && table.unique_keys.iter().any(|other| other.primary) {
        let message = format!("multiple primary keys for table \"{}\" are not allowed", table.name);
        return Err(Error::new(ErrorKind::InvalidTableDefinition, message));
    }
    let mut columns = Vec::new();
    for name in &key.columns {
        let index = table.column_index(name).ok_or_else(|| {
            Error::new(ErrorKind::UndefinedColumn, format!("column \"{name}\" named in key does not exist"))
        })?;
        if columns.contains(&index) {
            return Err(Error::new(ErrorKind::DuplicateColumn, format!("column \"{name}\" appears twice in key")));
        }
        require_ordered(table.columns[index].ty.id)?;
        table.columns[index].not_null |= key.primary;
        columns.push(index);
    }
    let parts: Vec<&str> = if key.primary { Vec::new() } else { key.columns.iter().map(Name::as_str).collect() };
    let label = if key.primary { "pkey" } else { "key" };
    let is_taken = |name: &str| scope.catalog.find(&table.schema, name).is_some();
    let name = key.name.clone().unwrap_or_else(|| names::generate(&table.name, &parts, label, is_taken));
    scope.catalog.add(&table.schema, name.clone(), Definition::Index { constraint: true }, Some(table.oid))?;
    table.unique_keys.push(UniqueKey { name, columns, primary: key.primary });
    Ok(())
}

/// Checks that a type can be the key of an index.
pub(super) fn require_ordered(ty: TypeId) -> Result<()> {
    if ty.is_ordered() {
        return Ok(());
    }
    let message = format!("data type {ty} has no default operator class for access method \"btree\"");
    Err(Error::new(ErrorKind::UndefinedObject, message))
}

fn add_check(scope: &Scope<'_>, table: &mut Table, name: Option<Name>, expr: Expr) -> Result<()> {
    let is_taken = |name: &str| table.checks.iter().any(|(other, _)| other.as_str() == name);
    let name = match name {
        Some(name) if is_taken(&name) => {
            return Err(Error::new(ErrorKind::DuplicateObject, format!("check constraint \"{name}\" already exists")));
        }
        Some(name) => name,
        None => {
            // The name includes the column if the condition reads exactly one.
            let plan = scope.bind_generated(&format!("SELECT FROM {} WHERE {expr}", qualified_name(table)), &[])?;
            let accesses = plan.accesses.iter().filter(|access| access.table.oid == table.oid);
            let read = accesses.filter_map(|access| access.select.as_ref()).flatten();
            let columns: Vec<&str> = read.map(|&index| table.columns[index].name.as_str()).collect();
            let parts = if columns.len() == 1 { columns } else { Vec::new() };
            names::generate(&table.name, &parts, "check", is_taken)
        }
    };
    table.checks.push((name, expr));
    table.checks.sort_by(|a, b| a.0.cmp(&b.0));
    Ok(())
}

fn check_generated_columns(modify: &Modify) -> Result<()> {
    let generated: Vec<_> = modify.generated.iter().map(|(index, _)| modify.new_row[*index]).collect();
    for (_, expr) in &modify.generated {
        let is_mutable = expr.any(&mut |part| match &part.kind {
            ExprKind::Call(call) => call.function.volatility != Volatility::Immutable,
            _ => false,
        });
        let message = if expr.reads(|column| generated.contains(&column)) {
            "cannot use generated column in column generation expression"
        } else if is_mutable {
            "generation expression is not immutable"
        } else {
            continue;
        };
        return Err(Error::new(ErrorKind::InvalidObjectDefinition, message));
    }
    Ok(())
}
