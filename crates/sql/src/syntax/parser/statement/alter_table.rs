//! The subcommands of ALTER TABLE, and those for the attributes of composite types.
//!
//! Invariant: ATTACH PARTITION and DETACH PARTITION stand alone. All other subcommands can be combined.

use super::constraint::{self, Attribute};
use super::words::{self, clause, eat};
use super::{option, role, sequence, table};
use crate::syntax::Keyword;
use crate::syntax::lexer::TokenKind;
use crate::syntax::parser::{Parser, expr, from, names, types};
use crate::syntax::tree::{
    ColumnAction, ColumnDefinition, ColumnType, FiringMode, IdentityChange, ObjectKind, Partition, Phrase,
    SequenceOption, TableAction, TableToggle, TriggerSelection,
};
use atoll_model::{ErrorKind, Result};

pub(super) fn actions(p: &mut Parser, kind: ObjectKind) -> Result<Vec<TableAction>> {
    let action = if kind == ObjectKind::Index && clause(p, "ATTACH PARTITION")? {
        TableAction::AttachIndex(names::qualified_name(p)?)
    } else if kind == ObjectKind::Table && clause(p, "ATTACH PARTITION")? {
        let partition = Partition { table: names::qualified_name(p)?, bound: table::partition_bound(p)? };
        TableAction::AttachPartition(Box::new(partition))
    } else if kind == ObjectKind::Table && clause(p, "DETACH PARTITION")? {
        TableAction::DetachPartition { name: names::qualified_name(p)?, mode: words::optional_phrase(p)? }
    } else {
        return p.comma_list(action);
    };
    Ok(vec![action])
}

fn action(p: &mut Parser) -> Result<TableAction> {
    if let Some(&toggle) = TableToggle::ALL.iter().find(|toggle| eat(p, toggle.keywords())) {
        return Ok(TableAction::Toggle(toggle));
    }
    if let Some(mode) = words::optional_phrase(p)? {
        return firing(p, mode);
    }
    Ok(if p.eat(Keyword::Add) {
        add(p)?
    } else if eat(p, "DROP CONSTRAINT") {
        let if_exists = words::if_exists(p);
        TableAction::DropConstraint { name: p.col_id()?, if_exists, cascade: words::cascade(p) }
    } else if eat(p, "DROP COLUMN") || eat(p, "DROP") {
        drop_column(p)?
    } else if eat(p, "ALTER CONSTRAINT") {
        let name = p.col_id()?;
        if p.at_word("enforced") || p.at(Keyword::Inherit) {
            return Err(p.unsupported(&format!("ALTER CONSTRAINT … {}", p.token_text().to_uppercase())));
        }
        TableAction::AlterConstraint {
            name,
            attributes: constraint::attributes(p, "FOREIGN KEY", &[Attribute::Deferrable])?,
        }
    } else if eat(p, "ALTER COLUMN") || eat(p, "ALTER") {
        alter_column(p)?
    } else if clause(p, "VALIDATE CONSTRAINT")? {
        TableAction::ValidateConstraint(p.col_id()?)
    } else if clause(p, "OWNER TO")? {
        TableAction::OwnerTo(role::role_name(p)?)
    } else if eat(p, "SET TABLESPACE") {
        TableAction::SetTablespace(p.col_id()?)
    } else if eat(p, "SET ACCESS METHOD") {
        TableAction::SetAccessMethod(if p.eat(Keyword::Default) { "heap".into() } else { p.col_id()? })
    } else if p.eat(Keyword::Set) {
        TableAction::SetOptions(option::storage_options(p)?)
    } else if p.eat(Keyword::Reset) {
        TableAction::ResetOptions(option::storage_options(p)?)
    } else if clause(p, "CLUSTER ON")? {
        TableAction::ClusterOn(p.col_id()?)
    } else if p.eat(Keyword::Inherit) {
        TableAction::Inherit(names::qualified_name(p)?)
    } else if clause(p, "NO INHERIT")? {
        TableAction::NoInherit(names::qualified_name(p)?)
    } else if p.eat(Keyword::Of) {
        TableAction::OfType(names::any_name(p)?)
    } else if clause(p, "REPLICA IDENTITY USING INDEX")? {
        TableAction::ReplicaIdentityIndex(p.col_id()?)
    } else {
        TableAction::ForeignOptions(option::foreign_option_changes(p)?)
    })
}

fn firing(p: &mut Parser, mode: FiringMode) -> Result<TableAction> {
    if p.eat(Keyword::Rule) {
        return Ok(TableAction::SetRule { mode, name: p.col_id()? });
    }
    p.expect(Keyword::Trigger)?;
    let allows_many = matches!(mode, FiringMode::Enabled | FiringMode::Disabled);
    let triggers = if allows_many && p.eat(Keyword::All) {
        TriggerSelection::All
    } else if allows_many && p.eat(Keyword::User) {
        TriggerSelection::User
    } else {
        TriggerSelection::Named(p.col_id()?)
    };
    Ok(TableAction::SetTrigger { mode, triggers })
}

fn add(p: &mut Parser) -> Result<TableAction> {
    if constraint::at_table_constraint(p) {
        return Ok(TableAction::AddConstraint(Box::new(constraint::table_constraint(p)?)));
    }
    p.eat(Keyword::Column);
    let if_not_exists = words::if_not_exists(p)?;
    Ok(TableAction::AddColumn { column: table::column_definition(p)?, if_not_exists, cascade: false })
}

fn drop_column(p: &mut Parser) -> Result<TableAction> {
    let if_exists = words::if_exists(p);
    Ok(TableAction::DropColumn { name: p.col_id()?, if_exists, cascade: words::cascade(p) })
}

fn alter_column(p: &mut Parser) -> Result<TableAction> {
    let TokenKind::Integer(number) = p.peek() else {
        return Ok(TableAction::AlterColumn {
            name: p.identifier()?,
            action: Box::new(column_action(p)?),
            cascade: false,
        });
    };
    let position = p.position();
    p.advance();
    words::expect(p, "SET STATISTICS")?;
    let target = words::signed_integer(p)?;
    if !(1..=i32::from(i16::MAX)).contains(&number) {
        let message = "column number must be in range from 1 to 32767";
        return Err(p.error_at(ErrorKind::InvalidParameterValue, message, position));
    }
    Ok(TableAction::SetKeyStatistics { number, target })
}

fn column_action(p: &mut Parser) -> Result<ColumnAction> {
    Ok(if eat(p, "TYPE") || eat(p, "SET DATA TYPE") {
        new_type(p, true)?
    } else if eat(p, "SET DEFAULT") {
        ColumnAction::SetDefault(expr::expr(p)?)
    } else if eat(p, "SET NOT") {
        p.expect(Keyword::Null)?;
        ColumnAction::SetNotNull
    } else if eat(p, "DROP DEFAULT") {
        ColumnAction::DropDefault
    } else if eat(p, "SET EXPRESSION AS") {
        ColumnAction::SetExpression(p.parenthesized(expr::expr)?)
    } else if eat(p, "DROP EXPRESSION") {
        ColumnAction::DropExpression { if_exists: clause(p, "IF EXISTS")? }
    } else if eat(p, "DROP IDENTITY") {
        ColumnAction::DropIdentity { if_exists: clause(p, "IF EXISTS")? }
    } else if clause(p, "DROP NOT NULL")? {
        ColumnAction::DropNotNull
    } else if clause(p, "ADD GENERATED")? {
        let always = constraint::generated_always(p)?;
        p.expect(Keyword::As)?;
        ColumnAction::AddIdentity(constraint::identity(p, always)?)
    } else if eat(p, "SET STATISTICS") {
        ColumnAction::SetStatistics(if p.eat(Keyword::Default) { -1 } else { words::signed_integer(p)? })
    } else if eat(p, "SET STORAGE") {
        ColumnAction::SetStorage(table::name_or_default(p)?)
    } else if eat(p, "SET COMPRESSION") {
        ColumnAction::SetCompression(table::name_or_default(p)?)
    } else if p.at_nth(1, '(') && p.eat(Keyword::Set) {
        ColumnAction::SetOptions(option::storage_options(p)?)
    } else if p.eat(Keyword::Reset) {
        ColumnAction::ResetOptions(option::storage_options(p)?)
    } else if p.at(Keyword::Options) {
        ColumnAction::ForeignOptions(option::foreign_option_changes(p)?)
    } else {
        ColumnAction::AlterIdentity(words::one_or_more(p, identity_change)?)
    })
}

fn new_type(p: &mut Parser, allows_using: bool) -> Result<ColumnAction> {
    let ty = Box::new(types::type_name(p)?);
    let collation = p.optional(Keyword::Collate, names::any_name)?;
    let using = if allows_using { p.optional(Keyword::Using, expr::expr)?.map(Box::new) } else { None };
    Ok(ColumnAction::SetType { ty, collation, using })
}

fn identity_change(p: &mut Parser) -> Result<Option<IdentityChange>> {
    if p.at(Keyword::Restart) {
        return Ok(sequence::option(p)?.map(IdentityChange::Sequence));
    }
    if !p.eat(Keyword::Set) {
        return Ok(None);
    }
    if p.eat(Keyword::Generated) {
        return Ok(Some(IdentityChange::Generated { always: constraint::generated_always(p)? }));
    }
    let position = p.position();
    let name = match sequence::option(p)?.ok_or_else(|| p.unexpected())? {
        SequenceOption::As(_) => "as",
        SequenceOption::Restart(_) => "restart",
        SequenceOption::OwnedBy(_) => "owned_by",
        option => return Ok(Some(IdentityChange::Sequence(option))),
    };
    Err(p.error_at(ErrorKind::Syntax, format!("sequence option \"{name}\" not supported here"), position))
}

/// Parses ADD, DROP or ALTER ATTRIBUTE.
pub(super) fn attribute_action(p: &mut Parser) -> Result<TableAction> {
    if clause(p, "ADD ATTRIBUTE")? {
        let ColumnType { name, ty, collation } = from::column_type(p)?;
        let column = Box::new(ColumnDefinition {
            name,
            ty: Some(ty),
            compression: None,
            foreign_options: Vec::new(),
            collation,
            constraints: Vec::new(),
        });
        return Ok(TableAction::AddColumn { column, if_not_exists: false, cascade: words::cascade(p) });
    }
    if clause(p, "DROP ATTRIBUTE")? {
        return drop_column(p);
    }
    words::expect(p, "ALTER ATTRIBUTE")?;
    let name = p.identifier()?;
    clause(p, "SET DATA")?;
    p.expect(Keyword::Type)?;
    Ok(TableAction::AlterColumn { name, action: Box::new(new_type(p, false)?), cascade: words::cascade(p) })
}
