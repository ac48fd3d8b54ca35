//! Builds the statements that apply single changes to a table.
//!
//! Invariant: an update or a deletion changes at most one of the publisher's rows, even if others are equal to it.

use atoll_ports::publisher::{Field, SourceRelation};
use atoll_sql::syntax::quote_identifier;
use atoll_sql::types::{NO_MODIFIER, Type};

/// How the old row of a change is found. The numbers are indexes of published columns.
pub(super) enum RowMatch {
    /// By the table's primary key.
    PrimaryKey(Vec<usize>),
    /// By another key of the publisher. Here, its columns may have a looser equality.
    ReplicaIdentity(Vec<usize>),
    /// By all columns.
    WholeRow,
}

impl RowMatch {
    /// Returns the key's columns. A whole row has none.
    pub(super) fn key(&self) -> &[usize] {
        match self {
            RowMatch::PrimaryKey(key) | RowMatch::ReplicaIdentity(key) => key,
            RowMatch::WholeRow => &[],
        }
    }
}

/// A statement, and the values of its parameters.
pub(super) type Change = (String, Vec<Field>);

/// The statements for one table or partition.
pub(super) struct Statements {
    /// The table's name in SQL.
    pub(super) table: String,
    pub(super) row_match: RowMatch,
    /// The names of the published columns in SQL.
    columns: Vec<String>,
    /// Their local types.
    types: Vec<Type>,
}

impl Statements {
    pub(super) fn new(source: &SourceRelation, types: Vec<Type>, row_match: RowMatch) -> Statements {
        Statements {
            table: format!("{}.{}", quote_identifier(&source.schema), quote_identifier(&source.name)),
            row_match,
            columns: source.columns.iter().map(|name| quote_identifier(name).into_owned()).collect(),
            types,
        }
    }

    /// Returns an INSERT with a parameter for each column.
    pub(super) fn insert(&self) -> String {
        let values: Vec<String> = (1..=self.columns.len()).map(|number| format!("${number}")).collect();
        let columns = self.columns.join(", ");
        format!("INSERT INTO {} ({columns}) OVERRIDING SYSTEM VALUE VALUES ({})", self.table, values.join(", "))
    }

    /// Like [`Statements::insert`], but the statement skips a row whose key is taken.
    pub(super) fn insert_if_free(&self) -> String {
        let key: Vec<&str> = self.row_match.key().iter().map(|index| self.columns[*index].as_str()).collect();
        format!("{} ON CONFLICT ({}) DO NOTHING", self.insert(), key.join(", "))
    }

    /// Returns `None` if no column can have changed.
    pub(super) fn update(&self, old: &[Field], new: Vec<Field>) -> Option<Change> {
        let key = self.row_match.key();
        let mut assignments = vec![];
        let mut parameters = vec![];
        for (index, field) in new.into_iter().enumerate() {
            let is_compared = key.is_empty() || key.contains(&index);
            if field == Field::Unchanged || (is_compared && field == old[index]) {
                continue;
            }
            assignments.push(format!("{} = {}", self.columns[index], bind(&mut parameters, field)));
        }
        if assignments.is_empty() {
            return None;
        }
        let filter = self.filter(old, &mut parameters);
        Some((format!("UPDATE {} SET {} WHERE {filter}", self.table, assignments.join(", ")), parameters))
    }

    pub(super) fn delete(&self, old: &[Field]) -> Change {
        let mut parameters = vec![];
        let filter = self.filter(old, &mut parameters);
        (format!("DELETE FROM {} WHERE {filter}", self.table), parameters)
    }

    /// Returns the condition that selects an old row, and appends its parameters.
    fn filter(&self, old: &[Field], parameters: &mut Vec<Field>) -> String {
        let mut conditions = vec![];
        for index in self.row_match.key() {
            conditions.push(self.is_equal(*index, &bind(parameters, old[*index].clone())));
        }
        let mut is_identical = |index: usize| self.is_identical(index, &bind(parameters, old[index].clone()));
        match &self.row_match {
            RowMatch::PrimaryKey(_) => {}
            RowMatch::ReplicaIdentity(key) => conditions.extend(key.iter().map(|index| is_identical(*index))),
            RowMatch::WholeRow => {
                let all: Vec<String> = (0..old.len()).map(is_identical).collect();
                // Only one of several identical rows has changed.
                conditions.push(format!(
                    "ctid = (SELECT ctid FROM {} WHERE {} LIMIT 1)",
                    self.table,
                    all.join(" AND ")
                ));
            }
        }
        conditions.join(" AND ")
    }

    /// Returns the condition that a column equals a parameter, in a form that an index can answer.
    fn is_equal(&self, index: usize, parameter: &str) -> String {
        let column = &self.columns[index];
        let ty = &self.types[index];
        // A comparison gives a parameter the column's type, but neither its modifier nor its fields.
        if !adjusts_values(ty) && ty.row.is_none() {
            return format!("{column} = {parameter}");
        }
        format!("{column} = {}", self.as_stored(index, parameter))
    }

    /// Returns the condition that a column has exactly the value of a parameter. Some types have no equality, and
    /// others have equal values that differ, so the bytes of the output are compared. A cast to text could trim them.
    fn is_identical(&self, index: usize, parameter: &str) -> String {
        let column = &self.columns[index];
        let value = self.as_stored(index, parameter);
        format!("format('%L', {column}) COLLATE pg_catalog.\"C\" = format('%L', {value})")
    }

    /// Returns the expression for the value that a column would store for a parameter.
    fn as_stored(&self, index: usize, parameter: &str) -> String {
        let column = &self.columns[index];
        let ty = &self.types[index];
        if adjusts_values(ty) {
            format!("CAST({parameter} AS {})", Type::with_modifier(ty.id, ty.modifier))
        } else {
            // This gives the parameter the column's type, whose name need not be on the search path.
            format!("CASE WHEN false THEN {column} ELSE {parameter} END")
        }
    }
}

/// Returns true if a type has a modifier that can round or pad its values. That of a vector only checks them.
fn adjusts_values(ty: &Type) -> bool {
    ty.modifier != NO_MODIFIER && !ty.id.element().unwrap_or(ty.id).is_pgvector()
}

/// Appends a parameter, and returns its name in SQL.
fn bind(parameters: &mut Vec<Field>, field: Field) -> String {
    parameters.push(field);
    format!("${}", parameters.len())
}
