//! INSERT, UPDATE, DELETE and MERGE.
//!
//! Invariant: an alias always follows AS, so it cannot be mistaken for a keyword.

use super::call::write_nulls_order;
use super::expr::Operand;
use super::query::write_with;
use super::{Commas, Quoted, write_list, write_optional};
use crate::syntax::tree::{
    Assignment, ConflictAction, ConflictTarget, Delete, Dml, ExprKind, IndexElement, Insert, Merge, MergeAction,
    MergeClause, MergeMatch, OnConflict, Overriding, RowAliases, RowFilter, Target, TargetColumn, TargetTable, Update,
};
use std::fmt::{self, Display, Formatter};

impl Display for Dml {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Dml::Query(query) => query.fmt(f),
            Dml::Insert(insert) => insert.fmt(f),
            Dml::Update(update) => update.fmt(f),
            Dml::Delete(delete) => delete.fmt(f),
            Dml::Merge(merge) => merge.fmt(f),
        }
    }
}

impl Display for Insert {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_with(f, self.with.as_ref())?;
        write!(f, "INSERT INTO {}", self.target)?;
        write_insert_columns(f, &self.columns, self.overriding)?;
        match &self.source {
            Some(query) => write!(f, " {query}")?,
            None => f.write_str(" DEFAULT VALUES")?,
        }
        write_optional(f, " ", self.on_conflict.as_ref())?;
        write_returning(f, &self.row_aliases, &self.returning)
    }
}

fn write_returning(f: &mut Formatter<'_>, aliases: &RowAliases, list: &[Target]) -> fmt::Result {
    let rows = [("OLD", &aliases.old), ("NEW", &aliases.new)];
    let aliases: Vec<String> = rows
        .iter()
        .filter_map(|(row, alias)| alias.as_deref().map(|alias| format!("{row} AS {}", Quoted(alias))))
        .collect();
    if aliases.is_empty() {
        write_list(f, " RETURNING ", list)
    } else {
        write!(f, " RETURNING WITH ({}) {}", Commas(&aliases), Commas(list))
    }
}

fn write_insert_columns(
    f: &mut Formatter<'_>,
    columns: &[TargetColumn],
    overriding: Option<Overriding>,
) -> fmt::Result {
    if !columns.is_empty() {
        write!(f, " ({})", Commas(columns))?;
    }
    f.write_str(match overriding {
        Some(Overriding::SystemValue | Overriding::StoredValue) => " OVERRIDING SYSTEM VALUE",
        Some(Overriding::UserValue) => " OVERRIDING USER VALUE",
        None => "",
    })
}

impl Display for OnConflict {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str("ON CONFLICT")?;
        match &self.target {
            Some(ConflictTarget::Index { elements, filter }) => {
                write!(f, " ({})", Commas(elements))?;
                write_optional(f, " WHERE ", filter.as_ref())?;
            }
            Some(ConflictTarget::Constraint(name)) => write!(f, " ON CONSTRAINT {}", Quoted(name))?,
            None => {}
        }
        match &self.action {
            ConflictAction::Nothing => f.write_str(" DO NOTHING"),
            ConflictAction::Update { assignments, filter } => {
                write_list(f, " DO UPDATE SET ", assignments)?;
                write_optional(f, " WHERE ", filter.as_ref())
            }
        }
    }
}

impl Display for IndexElement {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let is_bare = match &self.expr.kind {
            ExprKind::Column(names) => names.len() == 1,
            ExprKind::Call(call) => !call.within_group && call.filter.is_none() && call.over.is_none(),
            _ => false,
        };
        Operand(&self.expr, !is_bare).fmt(f)?;
        write_optional(f, " COLLATE ", self.collation.as_ref())?;
        write_optional(f, " ", self.operator_class.as_ref())?;
        if !self.options.is_empty() {
            write!(f, " ({})", Commas(&self.options))?;
        }
        write_optional(f, " ", self.descending.map(|descending| if descending { "DESC" } else { "ASC" }))?;
        write_nulls_order(f, self.nulls_first)
    }
}

impl Display for Update {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_with(f, self.with.as_ref())?;
        write!(f, "UPDATE {} SET {}", self.target, Commas(&self.assignments))?;
        write_list(f, " FROM ", &self.from)?;
        write_optional(f, " WHERE ", self.filter.as_ref())?;
        write_returning(f, &self.row_aliases, &self.returning)
    }
}

impl Display for Delete {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_with(f, self.with.as_ref())?;
        write!(f, "DELETE FROM {}", self.target)?;
        write_list(f, " USING ", &self.using)?;
        write_optional(f, " WHERE ", self.filter.as_ref())?;
        write_returning(f, &self.row_aliases, &self.returning)
    }
}

impl Display for Merge {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write_with(f, self.with.as_ref())?;
        write!(f, "MERGE INTO {} USING {} ON {}", self.target, self.source, self.condition)?;
        self.clauses.iter().try_for_each(|clause| write!(f, " {clause}"))?;
        write_returning(f, &self.row_aliases, &self.returning)
    }
}

impl Display for MergeClause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self.when {
            MergeMatch::Matched => "WHEN MATCHED",
            MergeMatch::OnlySource => "WHEN NOT MATCHED",
            MergeMatch::OnlyTarget => "WHEN NOT MATCHED BY SOURCE",
        })?;
        write_optional(f, " AND ", self.condition.as_ref())?;
        match &self.action {
            MergeAction::Nothing => f.write_str(" THEN DO NOTHING"),
            MergeAction::Delete => f.write_str(" THEN DELETE"),
            MergeAction::Update(assignments) => write_list(f, " THEN UPDATE SET ", assignments),
            MergeAction::Insert { values, .. } if values.is_empty() => f.write_str(" THEN INSERT DEFAULT VALUES"),
            MergeAction::Insert { columns, overriding, values } => {
                f.write_str(" THEN INSERT")?;
                write_insert_columns(f, columns, *overriding)?;
                write!(f, " VALUES ({})", Commas(values))
            }
        }
    }
}

impl Display for TargetTable {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.table.fmt(f)?;
        write_optional(f, " AS ", self.alias.as_deref().map(Quoted))
    }
}

impl Display for TargetColumn {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        self.name.fmt(f)?;
        self.path.iter().try_for_each(|step| step.fmt(f))
    }
}

impl Display for Assignment {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Assignment::Single(column, value) => write!(f, "{column} = {value}"),
            Assignment::Multiple(columns, source) => write!(f, "({}) = {source}", Commas(columns)),
        }
    }
}

impl Display for RowFilter {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            RowFilter::Condition(condition) => condition.fmt(f),
            RowFilter::CurrentOf(cursor) => write!(f, "CURRENT OF {}", Quoted(cursor)),
        }
    }
}
