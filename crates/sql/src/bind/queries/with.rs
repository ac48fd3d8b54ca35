//! The WITH clause, and references to its common tables.
//!
//! Invariant: a common table is bound after those that it reads. In WITH RECURSIVE, that order is found by trying: a
//! reference to a table that is not bound yet abandons the attempt, and that table is bound first.

use super::from::Source;
use super::query::Projection;
use super::recursion;
use crate::algebra::{ColumnId, CommonTable, CommonTableId, Relation};
use crate::bind::binder::{Binder, error_at};
use crate::bind::changes::dml;
use crate::bind::expressions::subquery;
use crate::bind::scope::Item;
use crate::syntax::tree::{self, Dml, Name, Position, QualifiedName};
use crate::types::Field;
use atoll_model::{Error, ErrorKind, Result};

/// A name that a WITH clause declares.
pub(crate) struct CommonTableEntry {
    name: Name,
    id: CommonTableId,
    pub state: State,
}

pub(crate) enum State {
    Unbound,
    /// Not bound, but the current attempt has referenced it.
    Needed,
    /// The non-recursive term of the table's own definition is being bound.
    InInitialTerm,
    /// The recursive term is being bound, which reads the previous iteration under `id`. The last `hidden` columns are those of SEARCH and CYCLE.
    InRecursiveTerm {
        id: CommonTableId,
        fields: Vec<Field>,
        hidden: usize,
        referenced: bool,
    },
    /// `fields` is `None` for a change without RETURNING. `sources` are the columns that define the fields.
    Bound {
        fields: Option<Vec<Field>>,
        sources: Vec<ColumnId>,
        correlated: bool,
    },
}

/// Binds the clause, and makes its names visible in the current query.
pub(crate) fn bind(b: &mut Binder<'_>, with: Option<&tree::With>) -> Result<Vec<CommonTable>> {
    let Some(with) = with else { return Ok(Vec::new()) };
    // Reading a chain of common tables nests their evaluation.
    b.nested(with.tables.len(), |b| {
        let mut bound = Vec::new();
        for (index, table) in with.tables.iter().enumerate() {
            let tree::Identifier { name, position } = &table.name;
            if with.tables[..index].iter().any(|earlier| earlier.name.name == *name) {
                let message = format!("WITH query name \"{name}\" specified more than once");
                return Err(error_at(*position, ErrorKind::DuplicateAlias, message));
            }
            let mut entry = CommonTableEntry { name: name.clone(), id: b.new_common_table(), state: State::Unbound };
            if !with.recursive {
                let (definition, state) = define(b, table, entry.id, None)?;
                entry.state = state;
                bound.push(definition);
            }
            b.scopes.current().common_tables.push(entry);
        }
        if with.recursive { bind_in_dependency_order(b, &with.tables) } else { Ok(bound) }
    })
}

fn bind_in_dependency_order(b: &mut Binder<'_>, tables: &[tree::CommonTable]) -> Result<Vec<CommonTable>> {
    let mut bound = Vec::new();
    let mut is_recursive = vec![false; tables.len()];
    for first in 0..tables.len() {
        let mut waiting = vec![first];
        while let Some(&index) = waiting.last() {
            let entry = &b.scopes.current().common_tables[index];
            if matches!(entry.state, State::Bound { .. }) {
                waiting.pop();
                continue;
            }
            let id = entry.id;
            let referenced: Vec<bool> = recursive_references(b).map(|flag| *flag).collect();
            let attempt = define(b, &tables[index], id, is_recursive[index].then_some(index));
            if attempt.is_err() {
                recursive_references(b).zip(referenced).for_each(|(flag, before)| *flag = before);
            }
            let entries = &mut b.scopes.current().common_tables;
            let needed = entries.iter().position(|entry| matches!(entry.state, State::Needed));
            needed.into_iter().chain([index]).for_each(|reset| entries[reset].state = State::Unbound);
            match needed {
                None => {
                    let (definition, state) = attempt?;
                    entries[index].state = state;
                    bound.push(definition);
                }
                Some(needed) if needed == index => is_recursive[index] = true,
                Some(needed) if waiting.contains(&needed) => {
                    let message = "mutual recursion between WITH items is not implemented";
                    return Err(error_at(tables[needed].name.position, ErrorKind::NotSupported, message));
                }
                Some(needed) => waiting.push(needed),
            }
        }
    }
    Ok(bound)
}

/// Returns, for each enclosing recursive term, whether it has read its table. An abandoned attempt does not count.
fn recursive_references<'b>(b: &'b mut Binder<'_>) -> impl Iterator<Item = &'b mut bool> {
    b.scopes.all().flat_map(|scope| &mut scope.common_tables).filter_map(|entry| match &mut entry.state {
        State::InRecursiveTerm { referenced, .. } => Some(referenced),
        _ => None,
    })
}

/// Binds one common table. `recursive` is the index of its entry if it refers to itself.
fn define(
    b: &mut Binder<'_>,
    table: &tree::CommonTable,
    id: CommonTableId,
    recursive: Option<usize>,
) -> Result<(CommonTable, State)> {
    let position = table.name.position;
    let modifies = !matches!(table.statement, Dml::Query(_));
    if modifies && b.scopes.level() > 1 {
        let message = "WITH clause containing a data-modifying statement must be at the top level";
        return Err(error_at(position, ErrorKind::NotSupported, message));
    }
    let (relation, fields) = match recursive {
        Some(entry) => recursion::bind(b, table, entry)?,
        None => {
            let projection = dml::statement(b, &table.statement)?.project(b)?;
            if table.search.is_some() || table.cycle.is_some() {
                return Err(error_at(position, ErrorKind::Syntax, "WITH query is not recursive"));
            }
            let fields = fields(b, table, &projection)?;
            (projection.relation, fields)
        }
    };
    let correlated = !subquery::outer_columns(b, &relation).is_empty() || subquery::reads_correlated_table(&relation);
    let name = table.name.name.clone();
    let materialized = table.materialized;
    let column_names: Vec<Name> = fields.iter().map(|field| field.name.clone()).collect();
    let fields = Some(fields).filter(|fields| !modifies || !fields.is_empty());
    let state = State::Bound { fields, sources: relation.columns(), correlated };
    let relation = relation.into();
    Ok((CommonTable { id, name, column_names, relation, materialized, correlated, modifies }, state))
}

/// Returns the columns of a common table, with the names that its declaration gives them.
pub(super) fn fields(b: &Binder<'_>, table: &tree::CommonTable, projection: &Projection) -> Result<Vec<Field>> {
    let available = projection.columns.len();
    let given = table.columns.len();
    if given > available {
        let message = format!(
            "WITH query \"{}\" has {available} columns available but {given} columns specified",
            table.name.name
        );
        return Err(error_at(table.name.position, ErrorKind::InvalidColumnReference, message));
    }
    let field = |(index, (name, column)): (usize, &(Name, _))| Field {
        name: table.columns.get(index).unwrap_or(name).clone(),
        ty: b.columns.info(*column).ty.clone(),
    };
    Ok(projection.columns.iter().enumerate().map(field).collect())
}

/// Binds a name in FROM, if it is that of a common table.
pub(super) fn reference(b: &mut Binder<'_>, name: &QualifiedName) -> Result<Option<Source>> {
    let mut barrier = None;
    let found = b.scopes.outwards().filter(|_| name.qualifiers.is_empty()).find_map(|(level, scope)| {
        let index = scope.common_tables.iter().position(|entry| entry.name == name.name);
        if index.is_none() {
            barrier = barrier.or(scope.recursion_barrier);
        }
        Some((level, index?))
    });
    let Some((level, index)) = found else { return Ok(None) };
    b.system_times.check_common_table(level, name)?;
    let entry = &mut b.scopes.at(level).common_tables[index];
    let (id, is_recursive, sources) = match &entry.state {
        State::InRecursiveTerm { id, .. } => (*id, true, Vec::new()),
        State::Bound { sources, .. } => (entry.id, false, sources.clone()),
        _ => (entry.id, false, Vec::new()),
    };
    let (fields, hidden_columns, correlated) = columns_of(entry, barrier, name.position)?;
    b.scopes.current().aggregates.in_recursive_term |= is_recursive;
    let named: Vec<_> = fields.into_iter().map(|field| (field.name, b.new_column(field.ty))).collect();
    for ((_, column), source) in named.iter().zip(sources) {
        // Clients of earlier releases read the IDs in Atoll's views as `bigint` through WITH, and otherwise as `oid`.
        let origin = b.columns.info(source).origin.clone().filter(|(table, _)| table.schema != "atoll");
        b.columns.info_mut(*column).origin = origin;
    }
    let scan = Relation::CommonTableScan { id, columns: named.iter().map(|(_, column)| *column).collect(), correlated };
    Ok(Some(Source::new(scan, Item { hidden_columns, ..Item::new(Some(name.name.clone()), named) })))
}

/// Returns the fields that a reference gets, the number of hidden ones, and whether the rows are correlated.
fn columns_of(
    entry: &mut CommonTableEntry,
    barrier: Option<&str>,
    position: Position,
) -> Result<(Vec<Field>, usize, bool)> {
    let name = &entry.name;
    let place = match (&mut entry.state, barrier) {
        (State::Bound { fields: Some(fields), correlated, .. }, _) => return Ok((fields.clone(), 0, *correlated)),
        (State::Bound { fields: None, .. }, _) => {
            let message = format!("WITH query \"{name}\" does not have a RETURNING clause");
            return Err(error_at(position, ErrorKind::NotSupported, message));
        }
        (state @ (State::Unbound | State::Needed), _) => {
            *state = State::Needed;
            // The client never sees this error: the needed query is bound first, and then this one again.
            return Err(Error::new(ErrorKind::InvalidRecursion, format!("WITH query \"{name}\" is not bound yet")));
        }
        (State::InInitialTerm, _) => "within its non-recursive term".into(),
        (State::InRecursiveTerm { .. }, Some(construct)) => format!("within {construct}"),
        (State::InRecursiveTerm { referenced: true, .. }, None) => "more than once".into(),
        (State::InRecursiveTerm { fields, hidden, referenced, .. }, None) => {
            *referenced = true;
            return Ok((fields.clone(), *hidden, true));
        }
    };
    let message = format!("recursive reference to query \"{name}\" must not appear {place}");
    Err(error_at(position, ErrorKind::InvalidRecursion, message))
}
