//! Statements other than queries and DML. This file selects a statement's rule by its first words.
//!
//! Invariant: the rule for a whole statement starts at its first token. A rule named `create_…` or `alter_…` starts
//! after the words that selected it.

mod alter;
mod alter_table;
mod auxiliary;
mod backup;
mod changefeed;
mod cluster;
mod constraint;
mod copy;
mod create;
mod definition;
mod function;
mod grant;
mod layout;
mod object;
mod operator;
mod option;
mod publication;
mod role;
mod sequence;
mod service;
mod session;
mod setting;
mod subscription;
mod table;
#[cfg(test)]
mod tests;
mod trigger;
mod unsupported;
mod utility;
pub(super) mod words;

pub(in crate::syntax) use function::body as function_body;
pub(in crate::syntax) use option::storage_options;

use super::{Parser, dml};
use crate::syntax::Keyword;
use crate::syntax::tree::Statement;
use atoll_model::Result;

type Rule = fn(&mut Parser) -> Result<Statement>;

/// Parses a statement of any kind, up to its semicolon or the end of the text.
pub(in crate::syntax) fn statement(p: &mut Parser) -> Result<Statement> {
    let statement = match select_rule(p) {
        Some(rule) => rule(p),
        None if dml::starts_dml(p) => dml::dml(p).map(Statement::Dml),
        None => Err(p.unexpected()),
    };
    statement.and_then(|statement| if p.at_statement_end() { Ok(statement) } else { Err(p.unexpected()) })
}

/// Returns the rule for the statement at the cursor, unless it is a query or DML.
fn select_rule(p: &Parser) -> Option<Rule> {
    use Keyword as K;
    if let Some(rule) = backup::select_rule(p) {
        return Some(rule);
    }
    if cluster::starts_operation(p) {
        return Some(cluster::operation);
    }
    let rule: Rule = match p.keyword()? {
        K::Create | K::Alter | K::Drop if subscription::starts(p) => subscription::statement,
        _ if unsupported::command(p).is_some() => unsupported::statement,
        K::Begin | K::Start => session::begin,
        K::Commit | K::End | K::Rollback | K::Abort => session::end,
        K::Savepoint | K::Release => session::savepoint,
        K::Prepare => session::prepare,
        K::Execute => |p| session::execute(p).map(Statement::Execute),
        K::Deallocate => session::deallocate,
        K::Declare => session::declare,
        K::Fetch | K::Move => session::fetch,
        K::Close => session::close,
        K::Listen | K::Unlisten | K::Notify => session::notification,
        K::Set => setting::set,
        K::Reset => setting::reset,
        K::Show => setting::show,
        K::Discard => setting::discard,
        K::Explain => utility::explain,
        K::Lock => utility::lock,
        K::Truncate => utility::truncate,
        K::Vacuum | K::Analyze | K::Analyse => utility::maintenance,
        K::Checkpoint => |p| p.expect(K::Checkpoint).map(|()| Statement::Checkpoint),
        K::Reindex => utility::reindex,
        K::Cluster => utility::cluster,
        K::Refresh => utility::refresh,
        K::Do => utility::do_block,
        K::Call => utility::call,
        K::Copy => copy::copy,
        K::Create | K::Alter | K::Drop if p.at_word_nth(1, "CHANGEFEED") => changefeed::statement,
        K::Create => create::create,
        K::Alter => alter::alter,
        K::Drop => object::drop_objects,
        K::Comment => object::comment,
        K::Import => cluster::import,
        K::Grant | K::Revoke => grant::grant,
        K::Reassign => role::reassign_owned,
        _ => return None,
    };
    Some(rule)
}
