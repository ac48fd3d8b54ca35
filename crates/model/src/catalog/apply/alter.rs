//! ALTER TABLE.

use super::create::add_check;
use super::dependencies::{StoredStatement, dependent_objects_error};
use super::foreign_keys::is_derivation_key;
use super::names::no_relation;
use super::{names, words};
use crate::catalog::{Catalog, Generated, NamedObject, NewColumn, Sequence, Table, TableChange};
use crate::{ColumnId, Error, ErrorKind, Fragmentation, RelationId, RelationName, Result};
use std::sync::Arc;

impl Catalog {
    pub(super) fn alter_table(&mut self, name: &RelationName, change: &TableChange) -> Result<()> {
        let stored = self.table_named(name)?;
        let mut table = (*stored).clone();
        match change {
            TableChange::AddColumn(column) => self.alter_add_column(&mut table, column)?,
            TableChange::DropColumn { name, cascade } => return self.alter_drop_column(table, name, *cascade),
            TableChange::RenameColumn { from, to } => self.rename_column(&mut table, from, to)?,
            TableChange::Rename(to) => self.rename_table(&mut table, to)?,
            TableChange::SetOnReplicaDown(policy) => return self.set_on_replica_down(&stored, *policy),
            TableChange::SetAutoSplit(auto) => self.set_auto_split(&mut table, *auto)?,
            TableChange::SetLeaderless(change) => super::leaderless::set_options(&mut table, change)?,
            TableChange::SetCacheTtl(seconds) => {
                self.set_cache_ttl(table.id, *seconds);
                return Ok(());
            }
            TableChange::SetDefault { column, default } => {
                let position = visible_column_position(&table, column)?;
                let column = &mut table.columns[position];
                if matches!(column.generated, Some(Generated::Always(_))) {
                    return Err(Error::new(
                        ErrorKind::Syntax,
                        format!("column \"{}\" of relation \"{}\" is an identity column", column.name, stored.name),
                    ));
                }
                column.generated = None;
                column.default.clone_from(default);
            }
            TableChange::SetNotNull { column, not_null } => {
                let position = visible_column_position(&table, column)?;
                if !not_null && table.key.contains(&table.columns[position].id) {
                    return Err(Error::new(
                        ErrorKind::InvalidTableDefinition,
                        format!("column \"{column}\" is in a primary key"),
                    ));
                }
                if !not_null && matches!(table.columns[position].generated, Some(Generated::Always(_))) {
                    return Err(Error::new(
                        ErrorKind::Syntax,
                        format!("column \"{column}\" of relation \"{}\" is an identity column", table.name),
                    ));
                }
                table.columns[position].not_null = *not_null;
            }
            TableChange::AddCheck { name, expression } => add_check(&mut table, name, expression)?,
            TableChange::AddForeignKey(key) => {
                let key = self.bind_foreign_key(&table, key)?;
                table.foreign_keys.push(key);
            }
            TableChange::DropConstraint { name } => return self.drop_constraint(table, name),
            TableChange::OwnSequence { column, sequence } => {
                let position = visible_column_position(&table, column)?;
                let Some(stored) = self.sequence(sequence) else { return Err(no_relation(sequence)) };
                let owned = Sequence { owned_by: Some((table.id, table.columns[position].id)), ..(**stored).clone() };
                self.sequences.insert(owned.id, Arc::new(owned));
            }
            TableChange::AddIdentity { column, always, sequence } => {
                let position = visible_column_position(&table, column)?;
                let invalid = |reason: &str| {
                    let message = format!("column \"{column}\" of relation \"{}\" {reason}", table.name);
                    Err(Error::new(ErrorKind::NotInPrerequisiteState, message))
                };
                match &table.columns[position] {
                    stored if stored.generated.is_some() => return invalid("is already an identity column"),
                    stored if stored.default.is_some() => return invalid("already has a default value"),
                    stored if !stored.not_null => {
                        return invalid("must be declared NOT NULL before identity can be added");
                    }
                    _ => {}
                }
                let sequence = self.create_sequence(sequence, Some((table.id, table.columns[position].id)))?;
                table.columns[position].generated =
                    Some(if *always { Generated::Always(sequence) } else { Generated::ByDefault(sequence) });
            }
        }
        self.tables.insert(table.id, Arc::new(table));
        Ok(())
    }

    pub(super) fn replace_table(&mut self, name: &RelationName, from: &RelationName) -> Result<()> {
        let (new, old) = (self.table_named(name)?.id, self.table_named(from)?.id);
        self.transfer_sequences(name, from)?;
        // The text of a view refers to the table by name, so it is valid again once the replacement has been renamed.
        // Remove the views temporarily, because they would block both the drop and the rename.
        let readers: Vec<_> = self.views.values().filter(|view| view.depends_on.contains(&old)).cloned().collect();
        self.views.retain(|_, view| !view.depends_on.contains(&old));
        self.drop_table(from, false)?;
        self.alter_table(name, &TableChange::Rename(from.to_string()))?;
        for view in readers {
            let mut view = (*view).clone();
            view.depends_on.retain(|id| *id != old);
            view.depends_on.push(new);
            self.views.insert(view.id, Arc::new(view));
        }
        Ok(())
    }

    /// Transfers the sequences owned by table `from` to its replacement `name`, matching columns by name.
    fn transfer_sequences(&mut self, name: &RelationName, from: &RelationName) -> Result<()> {
        let (mut table, from) = ((*self.table_named(name)?).clone(), self.table_named(from)?);
        let owned = self.sequences.values().filter(|s| s.owned_by.is_some_and(|(owner, _)| owner == from.id));
        for sequence in owned.cloned().collect::<Vec<_>>() {
            let old = from.columns.iter().find(|c| sequence.owned_by == Some((from.id, c.id)));
            let Some(old) = old else { continue };
            let position = visible_column_position(&table, &old.name)?;
            table.columns[position].generated.clone_from(&old.generated);
            let owned = Sequence { owned_by: Some((table.id, table.columns[position].id)), ..(*sequence).clone() };
            self.sequences.insert(owned.id, Arc::new(owned));
        }
        self.tables.insert(table.id, Arc::new(table));
        Ok(())
    }

    fn alter_add_column(&mut self, table: &mut Table, column: &NewColumn) -> Result<()> {
        if table.position_of(&column.name).is_some() {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{}\" of relation \"{}\" already exists", column.name, table.name),
            ));
        }
        if column.identity.is_some() {
            return Err(Error::unsupported("ADD COLUMN is not supported for serial or identity columns").hint(
                "Add a regular column, fill it from a sequence with UPDATE, and then use SET DEFAULT nextval(...).",
            ));
        }
        self.add_column(table, column)
    }

    fn alter_drop_column(&mut self, mut table: Table, name: &str, cascade: bool) -> Result<()> {
        let position = visible_column_position(&table, name)?;
        let id = table.columns[position].id;
        self.check_not_fragmentation_key(&table, id)?;
        if table.key.contains(&id) {
            return Err(Error::unsupported(format!(
                "cannot drop column \"{name}\" because it is in the primary key of relation \"{}\"",
                table.name
            ))
            .hint("Rows are stored in primary key order. Create a new table and copy the rows with INSERT … SELECT."));
        }
        let object = format!("column {name} of table {}", table.name);
        self.drop_column_dependents(&object, &table, name, cascade)?;
        let references: Vec<(RelationId, String)> = self
            .references_to(table.id)
            .filter(|(child, key)| child.id != table.id && key.parent_columns.contains(&id))
            .map(|(child, key)| (child.id, key.name.clone()))
            .collect();
        if !references.is_empty() && !cascade {
            let lines: Vec<String> = references
                .iter()
                .map(|(child, key)| {
                    let child = self.tables.get(child).map_or("", |t| t.name.as_str());
                    format!("constraint {key} on table {child} depends on {object}")
                })
                .collect();
            return Err(dependent_objects_error(&object, &lines));
        }
        for (child, key) in references {
            if let Some(child) = self.tables.get_mut(&child) {
                Arc::make_mut(child).foreign_keys.retain(|k| k.name != key);
            }
        }
        for index in table.indexes.extract_if(.., |i| i.columns.contains(&id)) {
            self.names.remove(&table.name.sibling(&index.name));
        }
        table
            .foreign_keys
            .retain(|k| !(k.columns.contains(&id) || k.parent == table.id && k.parent_columns.contains(&id)));
        table.checks.retain(|c| !words::names_column(&c.expression, name));
        let owned: Vec<_> = self.sequences.values().filter(|s| s.owned_by == Some((table.id, id))).cloned().collect();
        for sequence in owned {
            self.remove_sequence_entries(&sequence);
        }
        table.columns.remove(position);
        self.tables.insert(table.id, Arc::new(table));
        Ok(())
    }

    /// Checks that a column is not in this table's fragmentation key and is not the parent column of a derived table.
    fn check_not_fragmentation_key(&self, table: &Table, id: ColumnId) -> Result<()> {
        let name = table.column_names(&[id]).concat();
        let is_in_key = match &table.fragmentation {
            Fragmentation::None => false,
            Fragmentation::List(c) | Fragmentation::Derived { column: c, .. } => *c == id,
            Fragmentation::Range(cs) | Fragmentation::Hash(cs) => cs.contains(&id),
        };
        if is_in_key {
            return Err(Error::new(
                ErrorKind::InvalidTableDefinition,
                format!(
                    "cannot drop column \"{name}\" because it is part of the partition key of relation \"{}\"",
                    table.name
                ),
            ));
        }
        let derived = self
            .derived_from(table.id)
            .into_iter()
            .find(|t| matches!(t.fragmentation, Fragmentation::Derived { parent_column, .. } if parent_column == id));
        match derived {
            None => Ok(()),
            Some(child) => Err(Error::new(
                ErrorKind::DependentObjects,
                format!("cannot drop column {name} of table {} because other objects depend on it", table.name),
            )
            .detail(format!("table {} is derived from it", child.name))),
        }
    }

    /// Drops the views and stored statements that may read a column. Without `cascade`, fails if there are any.
    fn drop_column_dependents(&mut self, object: &str, table: &Table, column: &str, cascade: bool) -> Result<()> {
        let readers: Vec<_> = self
            .views
            .values()
            .filter(|v| v.depends_on.contains(&table.id) && words::may_read_column(&v.query, column))
            .cloned()
            .collect();
        let statements = self.statements_reading(table, Some(column));
        if !(cascade || readers.is_empty() && statements.is_empty()) {
            let readers = readers.iter().map(|v| format!("view {} depends on {object}", v.name));
            let statements = statements.iter().map(|statements| format!("{} depends on {object}", statements.name()));
            return Err(dependent_objects_error(object, &readers.chain(statements).collect::<Vec<_>>()));
        }
        statements.iter().try_for_each(|statements| self.remove_statement(statements))?;
        for view in readers {
            // An earlier cascading drop may already have removed this view.
            if self.views.contains_key(&view.id) {
                self.drop_view(&view.name, true)?;
            }
        }
        Ok(())
    }

    /// Returns the endpoints, consumers and materialized views that may read a table or one of its columns.
    fn statements_reading(&self, table: &Table, column: Option<&str>) -> Vec<StoredStatement> {
        let mut statements = self.dependent_statements(|id| *id == table.id);
        statements.retain(|statements| column.is_none_or(|column| words::may_read_column(statements.text(), column)));
        statements
    }

    /// Checks that no stored statement may read the table or column that is being renamed.
    fn check_no_statement_reads(&self, table: &Table, column: Option<&str>, object: &str) -> Result<()> {
        let Some(statement) = self.statements_reading(table, column).pop() else { return Ok(()) };
        let hint = match statement {
            StoredStatement::Endpoint(_) | StoredStatement::Materialized(..) => {
                "Drop the dependent object before the rename and recreate it afterwards."
            }
            StoredStatement::Consumer(_) => {
                "Use CREATE OR REPLACE CONSUMER to change its statement. Pending events are preserved."
            }
        };
        Err(Error::unsupported(format!("cannot rename {object} because {} may read it", statement.name())).hint(hint))
    }

    fn rename_column(&mut self, table: &mut Table, from: &str, to: &str) -> Result<()> {
        names::check(to)?;
        let position = visible_column_position(table, from)?;
        if table.position_of(to).is_some() {
            return Err(Error::new(
                ErrorKind::DuplicateColumn,
                format!("column \"{to}\" of relation \"{}\" already exists", table.name),
            ));
        }
        let reader =
            self.views.values().find(|v| v.depends_on.contains(&table.id) && words::may_read_column(&v.query, from));
        if let Some(view) = reader {
            return Err(Error::unsupported(format!(
                "cannot rename column \"{from}\" because view \"{}\" may read it",
                view.name
            ))
            .hint("Drop the view, rename the column, and recreate the view."));
        }
        self.check_no_statement_reads(table, Some(from), &format!("column \"{from}\""))?;
        table.columns[position].name = to.into();
        for check in &mut table.checks {
            check.expression = words::rename_column(&check.expression, from, to);
        }
        Ok(())
    }

    fn rename_table(&mut self, table: &mut Table, to: &str) -> Result<()> {
        names::check(to)?;
        self.check_name_unused(&table.name.sibling(to))?;
        if let Some(view) = self.views.values().find(|v| v.depends_on.contains(&table.id)) {
            return Err(Error::unsupported(format!(
                "cannot rename table \"{}\" because view \"{}\" reads it",
                table.name, view.name
            ))
            .hint("Drop the view, rename the table, and recreate the view."));
        }
        self.check_no_statement_reads(table, None, &format!("table \"{}\"", table.name))?;
        self.names.remove(&table.name);
        self.names.insert(table.name.sibling(to), NamedObject::Table(table.id));
        table.name = table.name.sibling(to);
        Ok(())
    }

    fn drop_constraint(&mut self, mut table: Table, name: &str) -> Result<()> {
        if table.primary_key.as_deref() == Some(name) {
            return Err(Error::unsupported(format!("cannot drop the primary key of relation \"{}\"", table.name))
                .hint(
                    "Rows are stored in primary key order. Create a new table and copy the rows with INSERT … SELECT.",
                ));
        }
        if table.indexes.iter().any(|i| i.constraint && i.name == name) {
            return self.remove_index(table, name, false);
        }
        if let Some(position) = table.foreign_keys.iter().position(|k| k.name == name) {
            let key = table.foreign_keys.remove(position);
            let replaced = table.foreign_keys.iter().any(|k| is_derivation_key(&table, k));
            if is_derivation_key(&table, &key) && !replaced {
                return Err(Error::new(
                    ErrorKind::DependentObjects,
                    format!(
                        "cannot drop constraint {name} on table {} because its fragmentation requires it",
                        table.name
                    ),
                )
                .detail("Each row is stored with the parent row that it references, so the parent row must exist."));
            }
        } else if let Some(position) = table.checks.iter().position(|c| c.name == name) {
            table.checks.remove(position);
        } else {
            return Err(Error::new(
                ErrorKind::UndefinedObject,
                format!("constraint \"{name}\" of relation \"{}\" does not exist", table.name),
            ));
        }
        self.tables.insert(table.id, Arc::new(table));
        Ok(())
    }
}

fn visible_column_position(table: &Table, name: &str) -> Result<usize> {
    table
        .position_of(name)
        .filter(|position| !table.columns[*position].hidden)
        .ok_or_else(|| names::no_column(table, name))
}
