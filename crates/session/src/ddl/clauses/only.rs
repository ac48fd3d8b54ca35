//! Checks ONLY and NO INHERIT in DDL. They matter only for a partitioned table.
//!
//! Invariant: partitions share the definition of their table. An action with ONLY is therefore rejected if PostgreSQL
//! would leave the partitions out, except for the defaults and keys that `pg_dump` goes on to add to each of them.

use super::{not_null, validation};
use atoll_model::{Catalog, Error, ErrorKind, ObjectId, Result, Table};
use atoll_query::system::partition_not_null;
use atoll_sql::syntax::tree::{ColumnAction, Constraint, ConstraintKind, ObjectAction, TableAction, TriggerSelection};

const HINT: &str = "Do not specify the ONLY keyword.";

/// A partitioned table or partition.
pub(crate) struct PartitionedTable<'a> {
    catalog: &'a Catalog,
    table: &'a Table,
    fragment: Option<&'a str>,
    has_partitions: bool,
}

impl<'a> PartitionedTable<'a> {
    /// Returns `None` unless the object is partitioned.
    pub(crate) fn of(catalog: &'a Catalog, object: &ObjectId) -> Option<Self> {
        let table = catalog.tables().get(&object.root()?)?;
        let position = match object {
            ObjectId::Relation(_) => None,
            ObjectId::Fragment(_, name) => Some(table.fragments.position_of(name)?),
            _ => return None,
        };
        let fragment = position.map(|position| &table.fragments[position]);
        let oid = fragment.map_or(table.id.0, |fragment| fragment.oid());
        atoll_query::system::is_partitioned(catalog, oid).then(|| PartitionedTable {
            catalog,
            table,
            fragment: fragment.map(|fragment| fragment.name.as_str()),
            has_partitions: !table.fragments.descendants(position).is_empty(),
        })
    }

    /// Checks an action of ALTER TABLE ONLY.
    pub(crate) fn check_only_action(&self, action: &TableAction) -> Result<()> {
        let table = self.table;
        match action {
            TableAction::AddConstraint(constraint) => match &constraint.kind {
                ConstraintKind::ForeignKey(key) => {
                    let message = format!(
                        "cannot use ONLY for foreign key on partitioned table \"{}\" referencing relation \"{}\"",
                        self.name(),
                        key.table.name
                    );
                    Err(Error::new(ErrorKind::WrongObjectType, message))
                }
                ConstraintKind::Check(_) => self.reject("constraint must be added to child tables too"),
                ConstraintKind::NotNullColumn(name) => self.check_column_action(name, &ColumnAction::SetNotNull),
                _ => Ok(()),
            },
            TableAction::AddColumn { column, .. } if table.position_of(&column.name.name).is_none() => {
                self.reject("column must be added to child tables too")
            }
            TableAction::DropColumn { name, .. } if table.position_of(name).is_some() => {
                self.reject("cannot drop column from only the partitioned table when partitions exist")
            }
            TableAction::AlterColumn { name, action, .. } => self.check_column_action(&name.name, action),
            TableAction::ValidateConstraint(name) if self.is_inherited(name) && !validation::is_valid(table, name) => {
                self.reject("constraint must be validated on child tables too")
            }
            TableAction::DropConstraint { name, .. } if self.is_inherited(name) => {
                self.unsupported("drop a constraint")
            }
            TableAction::SetTrigger { triggers, .. } if self.selects_row_trigger(triggers) => {
                self.unsupported("enable or disable a row trigger")
            }
            _ => Ok(()),
        }
    }

    /// Checks the constraints that an action of ALTER TABLE adds.
    pub(crate) fn check_new_constraints(&self, action: &TableAction) -> Result<()> {
        match action {
            TableAction::AddConstraint(constraint) => reject_no_inherit([&**constraint], self.name()),
            TableAction::AddColumn { column, .. } => reject_no_inherit(&column.constraints, self.name()),
            _ => Ok(()),
        }
    }

    fn check_column_action(&self, name: &str, action: &ColumnAction) -> Result<()> {
        let Some(position) = self.table.position_of(name) else { return Ok(()) };
        let partition = self.fragment.and_then(|own| self.table.fragments.position_of(own));
        let is_not_null = self.table.columns[position].not_null
            || partition_not_null::columns(self.table, partition).iter().any(|own| own == name);
        let reject_identity = |change: &str| Err(invalid(&format!("cannot {change} of only the partitioned table")));
        match action {
            ColumnAction::SetType { .. } => {
                self.reject(&format!("type of inherited column \"{name}\" must be changed in child tables too"))
            }
            ColumnAction::SetNotNull if !is_not_null => self.reject("constraint must be added to child tables too"),
            ColumnAction::DropNotNull if is_not_null => self.unsupported("drop a constraint"),
            ColumnAction::SetExpression(_) | ColumnAction::DropExpression { .. } => {
                self.unsupported("change a generated column")
            }
            ColumnAction::AddIdentity(_) => reject_identity("add identity to a column"),
            ColumnAction::AlterIdentity(_) => reject_identity("change identity column"),
            ColumnAction::DropIdentity { .. } => reject_identity("drop identity from a column"),
            _ => Ok(()),
        }
    }

    /// Checks ALTER TABLE ONLY … RENAME.
    pub(crate) fn check_only_rename(&self, action: &ObjectAction) -> Result<()> {
        match action {
            ObjectAction::RenameColumn { from, .. } if self.table.position_of(from).is_some() => {
                self.reject(&format!("inherited column \"{from}\" must be renamed in child tables too"))
            }
            ObjectAction::RenameConstraint { from, .. } if self.is_inherited(from) => {
                self.reject(&format!("inherited constraint \"{from}\" must be renamed in child tables too"))
            }
            _ => Ok(()),
        }
    }

    fn name(&self) -> &str {
        self.fragment.unwrap_or(self.table.name.as_str())
    }

    /// Returns true for a CHECK or NOT NULL constraint, of which each of PostgreSQL's partitions has its own copy.
    fn is_inherited(&self, constraint: &str) -> bool {
        self.table.checks.iter().any(|check| check.name == constraint)
            || not_null::column_of(self.table, constraint).is_some()
    }

    fn selects_row_trigger(&self, selection: &TriggerSelection) -> bool {
        let triggers = self.catalog.triggers().of(self.table.id).iter();
        let mut own = triggers.filter(|trigger| trigger.for_each_row && trigger.fragment() == self.fragment);
        match selection {
            TriggerSelection::Named(name) => own.any(|trigger| trigger.declared_name() == name.as_str()),
            TriggerSelection::User => own.next().is_some(),
            // Foreign keys count as triggers.
            TriggerSelection::All => own.next().is_some() || !self.table.foreign_keys.is_empty(),
        }
    }

    /// Rejects an action that PostgreSQL must also apply to the partitions.
    fn reject(&self, message: &str) -> Result<()> {
        if self.has_partitions { Err(invalid(message)) } else { Ok(()) }
    }

    /// Rejects an action after which the partitions would differ from their table.
    fn unsupported(&self, action: &str) -> Result<()> {
        if !self.has_partitions {
            return Ok(());
        }
        Err(Error::unsupported(format!("cannot {action} of only the partitioned table \"{}\"", self.name()))
            .detail("Partitions share the definition of their table.")
            .hint(HINT))
    }
}

/// Rejects NO INHERIT on a partitioned table, where such a constraint would apply to no row.
pub(crate) fn reject_no_inherit<'c>(constraints: impl IntoIterator<Item = &'c Constraint>, table: &str) -> Result<()> {
    let Some(constraint) = constraints.into_iter().find(|constraint| constraint.attributes.no_inherit) else {
        return Ok(());
    };
    if !matches!(constraint.kind, ConstraintKind::Check(_)) {
        return Err(Error::unsupported("not-null constraints on partitioned tables cannot be NO INHERIT"));
    }
    let message = format!("cannot add NO INHERIT constraint to partitioned table \"{table}\"");
    Err(Error::new(ErrorKind::InvalidTableDefinition, message))
}

fn invalid(message: &str) -> Error {
    Error::new(ErrorKind::InvalidTableDefinition, message.to_owned()).hint(HINT)
}
