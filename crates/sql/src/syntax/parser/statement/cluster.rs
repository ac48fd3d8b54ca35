//! Atoll's statements about sites, fragments and nodes.
//!
//! Invariant: no valid statement of PostgreSQL is taken for one of these. `MOVE fragment` still moves a cursor.

use super::option;
use super::words::{self, eat, label};
use crate::syntax::Keyword;
use crate::syntax::parser::{Parser, expr, from, names};
use crate::syntax::tree::{
    ClusterOperation, DataLossScope, FragmentName, ImportFilter, ImportForeignSchema, OptionValue, QualifiedName,
    Statement, TableReference,
};
use atoll_model::{ErrorKind, Result};

pub(super) fn create_site(p: &mut Parser) -> Result<Statement> {
    let if_not_exists = words::if_not_exists(p)?;
    let name = label(p)?;
    let engine = words::after(p, "ENGINE", label)?;
    Ok(Statement::CreateSite { name, if_not_exists, engine, options: option::foreign_options(p)? })
}

pub(super) fn alter_site(p: &mut Parser) -> Result<Statement> {
    Ok(Statement::AlterSite { name: label(p)?, changes: option::foreign_option_changes(p)? })
}

pub(super) fn import(p: &mut Parser) -> Result<Statement> {
    words::expect(p, "IMPORT FOREIGN SCHEMA")?;
    let schema = label(p)?;
    let tables = if words::clause(p, "LIMIT TO")? {
        ImportFilter::LimitTo(p.parenthesized_list(imported_table)?)
    } else if p.eat(Keyword::Except) {
        ImportFilter::Except(p.parenthesized_list(imported_table)?)
    } else {
        ImportFilter::All
    };
    words::expect(p, "FROM SERVER")?;
    let server = label(p)?;
    let into = p.optional(Keyword::Into, label)?;
    let import = ImportForeignSchema { schema, tables, server, into, options: option::foreign_options(p)? };
    Ok(Statement::ImportForeignSchema(Box::new(import)))
}

fn imported_table(p: &mut Parser) -> Result<TableReference> {
    if !p.at_nth(1, ',') && !p.at_nth(1, ')') {
        return from::table_reference(p);
    }
    let position = p.position();
    Ok(TableReference { name: names::unqualified(label(p)?, position), only: false })
}

/// Returns true at the start of a statement that [`operation`] parses.
pub(super) fn starts_operation(p: &Parser) -> bool {
    match p.keyword() {
        Some(Keyword::Move) => p.at_word_nth(1, "FRAGMENT") && !words::ends_at(p, 2),
        Some(Keyword::Reset) => words::at_nth(p, 1, "FRAGMENT STATISTICS"),
        Some(Keyword::Merge) => p.at_word_nth(1, "FRAGMENTS"),
        Some(Keyword::Alter) => p.at_word_nth(1, "CLUSTER"),
        Some(Keyword::Add) => true,
        Some(_) => false,
        None => ["CANCEL", "REBUILD", "ACCEPT", "REOPEN", "SPLIT", "DRAIN", "REMOVE", "REBALANCE", "VERIFY"]
            .iter()
            .any(|word| p.at_word(word)),
    }
}

pub(super) fn operation(p: &mut Parser) -> Result<Statement> {
    use ClusterOperation as C;
    type OperationRule = fn(&mut Parser) -> Result<ClusterOperation>;
    let rules: [(&str, OperationRule); _] = [
        ("ALTER CLUSTER", alter_cluster),
        ("REOPEN SITE", reopen_site),
        ("MOVE FRAGMENT", move_fragment),
        ("CANCEL MOVE OF FRAGMENT", |p| fragment(p).map(C::CancelMove)),
        ("CANCEL LAYOUT CHANGE OF TABLE", |p| words::qualified_label(p).map(C::CancelLayoutChange)),
        ("REBUILD FRAGMENT", rebuild_fragment),
        ("ACCEPT DATA LOSS", |p| data_loss_scope(p).map(C::AcceptDataLoss)),
        ("SPLIT FRAGMENT", split_fragment),
        ("SPLIT HOT FRAGMENTS", |p| p.optional(Keyword::Of, words::qualified_label).map(C::SplitHotFragments)),
        ("MERGE FRAGMENTS", merge_fragments),
        ("RESET FRAGMENT STATISTICS", |_| Ok(C::ResetFragmentStatistics)),
        ("ADD NODE", |p| words::text(p).map(C::AddNode)),
        ("DRAIN NODE", |p| Ok(C::DrainNode { node: node(p)?, wait: wait(p)? })),
        ("REMOVE NODE", |p| Ok(C::RemoveNode { node: node(p)?, wait: wait(p)? })),
        ("REBALANCE", |p| Ok(C::Rebalance { wait: wait(p)? })),
        ("VERIFY", verify),
    ];
    let rule = words::one_of(p, rules)?;
    Ok(Statement::ClusterOperation(Box::new(rule(p)?)))
}

fn alter_cluster(p: &mut Parser) -> Result<ClusterOperation> {
    if p.eat(Keyword::Reset) {
        return Ok(ClusterOperation::ResetSetting(if p.eat(Keyword::All) { None } else { Some(label(p)?) }));
    }
    p.expect(Keyword::Set)?;
    let name = label(p)?;
    if !p.eat(Keyword::To) {
        p.expect('=')?;
    }
    if p.eat(Keyword::Default) {
        return Ok(ClusterOperation::ResetSetting(Some(name)));
    }
    let value = match option::simple_value(p)? {
        OptionValue::String(text) => text,
        number => number.to_string().into(),
    };
    Ok(ClusterOperation::SetSetting(name, value))
}

fn fragment(p: &mut Parser) -> Result<FragmentName> {
    Ok(FragmentName { name: label(p)?, table: p.optional(Keyword::Of, table_label)? })
}

/// Parses a table's name into the form that the `atoll.*` views show, in which dots separate its parts.
fn table_label(p: &mut Parser) -> Result<crate::syntax::tree::Name> {
    let name = words::qualified_label(p)?;
    Ok([name.qualifiers, vec![name.name]].concat().join(".").into())
}

fn move_fragment(p: &mut Parser) -> Result<ClusterOperation> {
    let fragment = fragment(p)?;
    let from = p.optional(Keyword::From, label)?;
    p.expect(Keyword::To)?;
    Ok(ClusterOperation::MoveFragment { fragment, from, to: label(p)?, wait: wait(p)? })
}

fn rebuild_fragment(p: &mut Parser) -> Result<ClusterOperation> {
    let fragment = fragment(p)?;
    p.expect(Keyword::At)?;
    Ok(ClusterOperation::RebuildFragment { fragment, site: label(p)?, wait: wait(p)? })
}

fn reopen_site(p: &mut Parser) -> Result<ClusterOperation> {
    let group = label(p)?;
    p.expect(Keyword::From)?;
    Ok(ClusterOperation::ReopenSite { group, member: label(p)?, accepts_loss: words::clause(p, "ACCEPT DATA LOSS")? })
}

fn data_loss_scope(p: &mut Parser) -> Result<DataLossScope> {
    if words::clause(p, "ON SITE")? {
        return label(p).map(DataLossScope::Site);
    }
    if words::clause(p, "IN REGION")? {
        return label(p).map(DataLossScope::Region);
    }
    if eat(p, "FOR TABLE") {
        return table_label(p).map(DataLossScope::Table);
    }
    words::expect(p, "FOR FRAGMENT")?;
    Ok(DataLossScope::Fragment { fragment: fragment(p)?, using: p.optional(Keyword::Using, label)? })
}

fn split_fragment(p: &mut Parser) -> Result<ClusterOperation> {
    let fragment = fragment(p)?;
    let at = if p.eat(Keyword::At) { p.parenthesized_list(expr::expr)? } else { Vec::new() };
    Ok(ClusterOperation::SplitFragment { fragment, at })
}

fn merge_fragments(p: &mut Parser) -> Result<ClusterOperation> {
    let first = label(p)?;
    p.expect(',')?;
    let FragmentName { name: second, table } = fragment(p)?;
    Ok(ClusterOperation::MergeFragments { first, second, table })
}

fn verify(p: &mut Parser) -> Result<ClusterOperation> {
    if p.eat(Keyword::All) || p.at_statement_end() {
        return Ok(ClusterOperation::Verify(Vec::new()));
    }
    p.expect(Keyword::Table)?;
    p.comma_list(words::qualified_label).map(ClusterOperation::Verify)
}

/// Parses SALT KEY or UNSALT KEY after `ALTER TABLE table`.
pub(super) fn salt_key(p: &mut Parser, table: QualifiedName) -> Result<Statement> {
    let salt = words::one_of(p, [("SALT KEY", true), ("UNSALT KEY", false)])?;
    let key = p.parenthesized_list(expr::expr)?;
    if !salt {
        return Ok(Statement::ClusterOperation(Box::new(ClusterOperation::UnsaltKey { table, key })));
    }
    p.expect(Keyword::Into)?;
    let buckets = words::unsigned(p)?;
    p.expect_word("BUCKETS")?;
    Ok(Statement::ClusterOperation(Box::new(ClusterOperation::SaltKey { table, key, buckets })))
}

fn node(p: &mut Parser) -> Result<u16> {
    let position = p.position();
    let number = words::unsigned(p)?;
    u16::try_from(number)
        .map_err(|_| p.error_at(ErrorKind::NotSupported, "node number must be less than 65536", position))
}

/// Parses `[WITH (wait [= boolean])]`.
fn wait(p: &mut Parser) -> Result<bool> {
    let mut wait = true;
    for option in option::with_options(p)? {
        if option.namespace.is_some() || option.name != "wait" {
            let message = format!("option \"{}\" is not supported", option.name);
            return Err(p
                .error_at(ErrorKind::NotSupported, message, option.position)
                .hint("The only option is \"wait\"."));
        }
        let value = match option.value {
            None => "true".to_owned(),
            Some(OptionValue::String(text)) => text.as_str().to_ascii_lowercase(),
            Some(other) => other.to_string(),
        };
        wait = match value.as_str() {
            "true" | "on" | "1" => true,
            "false" | "off" | "0" => false,
            _ => {
                return Err(p.error_at(
                    ErrorKind::NotSupported,
                    "option \"wait\" requires a Boolean value",
                    option.position,
                ));
            }
        };
    }
    Ok(wait)
}
