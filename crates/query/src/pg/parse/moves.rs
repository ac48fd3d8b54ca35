//! The productions about fragments that move, one by one or to level what nodes have.

use super::grammar::{Parsed, eat, expect, options, refused, skip};
use super::statement::Statement;
use crate::syntax::fold;
use atoll_model::NodeId;
use atoll_ports::cluster::RebalanceRequest;
use atoll_ports::repair::{LossScope, Repair};
use datafusion::sql::sqlparser::parser::Parser;

/// `MOVE FRAGMENT fragment [OF table] [FROM site] TO site [WITH (wait = true | false)]`
pub(super) fn begin(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    let (fragment, table) = fragment(p)?;
    let from = if eat(p, "FROM") { Some(fold(&p.parse_identifier()?)) } else { None };
    expect(p, "TO")?;
    let to = fold(&p.parse_identifier()?);
    let wait = wait(p)?;
    Ok(Statement::MoveFragment { fragment, table, from, to, wait })
}

/// `[WITH (wait = true | false)]`
fn wait(p: &mut Parser<'_>) -> Parsed<bool> {
    let mut wait = true;
    if eat(p, "WITH") {
        for (name, value) in options(p)? {
            wait = match (name.as_str(), value.to_ascii_lowercase().as_str()) {
                ("wait", "true" | "on" | "1") => true,
                ("wait", "false" | "off" | "0") => false,
                ("wait", _) => return refused("option \"wait\" is true or false"),
                _ => return refused(format!("the option here is \"wait\", not \"{name}\"")),
            };
        }
    }
    Ok(wait)
}

/// `REBALANCE [WITH (wait = true | false)]`
pub(super) fn rebalance(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 1);
    Ok(Statement::Rebalance(RebalanceRequest { drained_node: None, remove: false, wait: wait(p)? }))
}

/// `ADD NODE 'host:port'`, `{ DRAIN | REMOVE } NODE number [WITH (wait = true | false)]`
pub(super) fn node(p: &mut Parser<'_>, verb: &str) -> Parsed<Statement> {
    skip(p, 2);
    if verb == "ADD" {
        return Ok(Statement::AddNode(p.parse_literal_string()?));
    }
    let Ok(number) = u16::try_from(p.parse_literal_uint()?) else { return refused("a node's number is below 65536") };
    let (drained_node, remove) = (Some(NodeId(number)), verb == "REMOVE");
    Ok(Statement::Rebalance(RebalanceRequest { drained_node, remove, wait: wait(p)? }))
}

/// `CANCEL MOVE OF FRAGMENT fragment [OF table]`
pub(super) fn cancel(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 2);
    expect(p, "OF")?;
    expect(p, "FRAGMENT")?;
    let (fragment, table) = fragment(p)?;
    Ok(Statement::CancelMove { fragment, table })
}

/// `REBUILD FRAGMENT fragment [OF table] AT site [WITH (wait = true | false)]`
pub(super) fn rebuild(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 1);
    expect(p, "FRAGMENT")?;
    let (fragment, table) = fragment(p)?;
    expect(p, "AT")?;
    let site = fold(&p.parse_identifier()?);
    Ok(Statement::Repair(Repair::Rebuild { table, fragment, site, wait: wait(p)? }))
}

/// `ACCEPT DATA LOSS { FOR FRAGMENT fragment [OF table] [USING site] | FOR TABLE table | ON SITE site }`
pub(super) fn accept_loss(p: &mut Parser<'_>) -> Parsed<Statement> {
    skip(p, 1);
    expect(p, "DATA")?;
    expect(p, "LOSS")?;
    let scope = if eat(p, "ON") {
        expect(p, "SITE")?;
        LossScope::Site(fold(&p.parse_identifier()?))
    } else {
        expect(p, "FOR")?;
        if eat(p, "TABLE") {
            LossScope::Table(fold(&p.parse_identifier()?))
        } else {
            expect(p, "FRAGMENT")?;
            let (fragment, table) = fragment(p)?;
            let keep = if eat(p, "USING") { Some(fold(&p.parse_identifier()?)) } else { None };
            LossScope::Fragment { table, fragment, keep }
        }
    };
    Ok(Statement::Repair(Repair::AcceptLoss(scope)))
}

/// `fragment [OF table]`
pub(super) fn fragment(p: &mut Parser<'_>) -> Parsed<(String, Option<String>)> {
    let name = fold(&p.parse_identifier()?);
    let table = if eat(p, "OF") { Some(fold(&p.parse_identifier()?)) } else { None };
    Ok((name, table))
}
