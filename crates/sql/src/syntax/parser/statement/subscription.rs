//! CREATE, ALTER and DROP SUBSCRIPTION.
//!
//! Invariant: the other forms of ALTER SUBSCRIPTION are left to the rule for unsupported statements.

use super::option::{storage_options, with_options};
use super::words::{self, eat};
use crate::syntax::parser::Parser;
use crate::syntax::tree::{Secret, Statement, SubscriptionAction};
use atoll_model::Result;

/// Returns true if the statement at the cursor has a [`SubscriptionAction`].
pub(super) fn starts(p: &Parser) -> bool {
    if words::at(p, "ALTER SUBSCRIPTION") {
        let is_set = p.at_word_nth(3, "SET") && p.at_nth(4, '(');
        return is_set || ["ENABLE", "DISABLE", "CONNECTION", "REFRESH"].iter().any(|word| p.at_word_nth(3, word));
    }
    words::at(p, "CREATE SUBSCRIPTION") || words::at(p, "DROP SUBSCRIPTION")
}

pub(super) fn statement(p: &mut Parser) -> Result<Statement> {
    let (name, action) = if eat(p, "CREATE SUBSCRIPTION") {
        (p.col_id()?, creation(p)?)
    } else if eat(p, "DROP SUBSCRIPTION") {
        let if_exists = words::if_exists(p);
        let name = p.col_id()?;
        // Nothing depends on a subscription.
        words::cascade(p);
        (name, SubscriptionAction::Drop { if_exists })
    } else {
        words::expect(p, "ALTER SUBSCRIPTION")?;
        (p.col_id()?, alteration(p)?)
    };
    Ok(Statement::Subscription(name, Box::new(action)))
}

fn creation(p: &mut Parser) -> Result<SubscriptionAction> {
    words::expect(p, "CONNECTION")?;
    let connection = Secret(p.string()?);
    words::expect(p, "PUBLICATION")?;
    let publications = p.comma_list(|p| p.col_id())?;
    Ok(SubscriptionAction::Create { connection, publications, options: with_options(p)? })
}

fn alteration(p: &mut Parser) -> Result<SubscriptionAction> {
    use SubscriptionAction as A;
    if eat(p, "CONNECTION") {
        return p.string().map(Secret).map(A::Connection);
    }
    if eat(p, "SET") {
        return storage_options(p).map(A::Set);
    }
    if words::clause(p, "REFRESH PUBLICATION")? {
        return with_options(p).map(A::Refresh);
    }
    words::one_of(p, [("ENABLE", A::Enable(true)), ("DISABLE", A::Enable(false))])
}
