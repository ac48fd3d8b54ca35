//! The forms of ALTER TABLE that change a table's layout.
//!
//! Invariant: such a form stands alone, because it is not transactional.

use super::{alter_table, option, table, words};
use crate::syntax::Keyword;
use crate::syntax::parser::Parser;
use crate::syntax::tree::{
    AlterTable, ChangeLayout, ClusterOperation, ObjectKind, PartitionDefinition, Partitioning, Statement,
    StorageOption, TableAction, TableReference,
};
use atoll_model::table_options::{Alteration, TableOptions};
use atoll_model::{Error, Result};

/// Parses a layout change or a list of subcommands after `ALTER TABLE table`.
pub(super) fn or_actions(
    p: &mut Parser,
    kind: ObjectKind,
    table: TableReference,
    if_exists: bool,
) -> Result<Statement> {
    let has_layout = matches!(kind, ObjectKind::Table | ObjectKind::Topic | ObjectKind::MaterializedView);
    let (partitioning, options) = if has_layout && words::eat(p, "PARTITION BY") {
        (Some(partitioning(p)?), option::with_options(p)?)
    } else {
        let actions = alter_table::actions(p, kind)?;
        match actions.iter().find_map(layout_options).filter(|_| has_layout).map(<[_]>::to_vec) {
            None => return Ok(Statement::AlterTable(Box::new(AlterTable { kind, table, if_exists, actions }))),
            Some(options) if actions.len() == 1 => (None, options),
            Some(_) => return Err(Error::unsupported("a layout change cannot be combined with other subcommands")),
        }
    };
    let change = ChangeLayout { kind, table: table.name, if_exists, partitioning, options };
    Ok(Statement::ClusterOperation(Box::new(ClusterOperation::ChangeLayout(Box::new(change)))))
}

fn layout_options(action: &TableAction) -> Option<&[StorageOption]> {
    let TableAction::SetOptions(options) = action else { return None };
    let changes_layout = |own: &StorageOption| {
        let definition = TableOptions::definition(own.name.as_str()).filter(|_| own.namespace.is_none());
        definition.is_some_and(|option| option.alteration == Alteration::Layout)
    };
    options.iter().any(changes_layout).then_some(options.as_slice())
}

fn partitioning(p: &mut Parser) -> Result<Partitioning> {
    if words::eat(p, "NONE") {
        return Ok(Partitioning::None);
    }
    let key = table::partition_by(p)?;
    Ok(Partitioning::By(key, if p.at_nth(0, '(') { p.parenthesized_list(partition)? } else { Vec::new() }))
}

fn partition(p: &mut Parser) -> Result<PartitionDefinition> {
    words::expect(p, "PARTITION")?;
    Ok(PartitionDefinition {
        name: p.col_id()?,
        bound: table::partition_bound(p)?,
        options: option::with_options(p)?,
        tablespace: p.optional(Keyword::Tablespace, Parser::col_id)?,
    })
}
