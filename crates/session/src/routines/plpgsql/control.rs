//! Runs lists of statements, blocks with their exception handlers, and conditionals.
//!
//! Invariant: before a handler runs, its block's changes to the database are undone. Variables keep their values.

use super::interpreter::{Flow, Interpreter, Place};
use super::{commands, current_row, loops, messages, returns};
use crate::routines::convert::Typed;
use atoll_model::{Error, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::stack::Recursion;
use atoll_sql::syntax::plpgsql::{Block, Branch, Exceptions, Loop, Statement, StatementKind};
use atoll_sql::types::Datum;

/// The statements that follow the conditionals whose branches are running, with the innermost last.
pub(super) type Pending<'s> = Vec<&'s [Statement]>;

/// What follows a statement.
enum Next<'s> {
    Flow(Flow),
    /// The branch that a conditional has chosen.
    Branch(&'s [Statement]),
}

pub(super) async fn statements(i: &mut Interpreter<'_>, list: &[Statement]) -> Result<Flow> {
    statements_with(i, list, &mut Pending::new()).await
}

/// Like [`statements`], with a buffer that the iterations of a loop share.
pub(super) async fn statements_with<'s>(
    i: &mut Interpreter<'_>,
    mut list: &'s [Statement],
    pending: &mut Pending<'s>,
) -> Result<Flow> {
    if i.frame.step() {
        i.frame.check_interrupt().await?;
    }
    let outer = i.place;
    pending.clear();
    let flow = loop {
        let Some((Statement { kind, line }, rest)) = list.split_first() else {
            let Some(after_branch) = pending.pop() else { break Flow::Next };
            list = after_branch;
            continue;
        };
        i.place = Place::Statement(*line, kind.name());
        let nested: &[Statement] = match try_statement(i, kind)? {
            Some(nested) => nested,
            None => match statement(i, kind).await? {
                Next::Flow(Flow::Next) => &[],
                Next::Flow(flow) => break flow,
                Next::Branch(branch) => branch,
            },
        };
        list = rest;
        if !nested.is_empty() {
            pending.push(rest);
            list = nested;
        }
    };
    i.place = outer;
    Ok(flow)
}

/// Runs an assignment or a simple IF without a future, if it can. Returns the statements within it that run next.
#[inline]
fn try_statement<'s>(i: &mut Interpreter<'_>, kind: &'s StatementKind) -> Result<Option<&'s [Statement]>> {
    Ok(match kind {
        StatementKind::Assign(target, value) => i.try_assign(target, value)?.then(Default::default),
        StatementKind::If(branches, otherwise) => match branches.as_slice() {
            [only] => {
                let holds = i.try_holds(&only.condition)?;
                holds.map(|holds| if holds { only.body.as_slice() } else { otherwise.as_slice() })
            }
            _ => None,
        },
        _ => None,
    })
}

/// Runs one statement. Those with large futures are boxed, so that assignments and conditionals stay cheap.
async fn statement<'s>(i: &mut Interpreter<'_>, kind: &'s StatementKind) -> Result<Next<'s>> {
    use StatementKind as K;
    match kind {
        K::Block(inner) => return block(i, inner).await.map(Next::Flow),
        K::Loop(repeated) => return repeat(i, repeated).await.map(Next::Flow),
        K::If(branches, otherwise) => return first_branch(i, branches, Some(otherwise)).await.map(Next::Branch),
        K::Case { operand, branches, otherwise } => {
            if let Some((variable, value)) = operand {
                i.variables[*variable] = i.evaluate(value).await?;
            }
            return first_branch(i, branches, otherwise.as_deref()).await.map(Next::Branch);
        }
        K::Exit { label, continues, condition } => {
            if i.holds(condition.as_ref()).await? {
                return Ok(Next::Flow(if *continues { Flow::Continue(*label) } else { Flow::Exit(*label) }));
            }
        }
        K::Return(None) => return Ok(Next::Flow(Flow::Return(None))),
        K::Return(Some(value)) => return Ok(Next::Flow(Flow::Return(Some(i.evaluate(value).await?)))),
        K::ReturnNext(value) => returns::next(i, value.as_ref()).await?,
        K::ReturnQuery(query) => Box::pin(returns::query(i, query)).await?,
        K::Assign(target, value) => {
            let value = i.evaluate(value).await?;
            i.assign(target, value).await?;
        }
        K::Raise(raise) => Box::pin(messages::raise(i, raise)).await?,
        K::RaiseAgain => return Err(messages::raise_again(i)),
        K::Assert(condition, message) => messages::assert(i, condition, message.as_ref()).await?,
        K::GetDiagnostics(items) => Box::pin(messages::get_diagnostics(i, items)).await?,
        K::Run(command, into) => Box::pin(commands::run_into(i, command, into.as_ref())).await?,
        K::RunAtCursor(current, command, into) => {
            current_row::locate(i, current)?;
            Box::pin(commands::run_into(i, command, into.as_ref())).await?;
        }
        K::Perform(query) => {
            i.row_count = Box::pin(i.run(query, None)).await?.count;
            i.set_found(i.row_count > 0);
        }
        K::Open(open) => Box::pin(commands::open(i, open)).await?,
        K::Fetch(fetch) => Box::pin(commands::fetch(i, fetch)).await?,
        K::Close(variable) => commands::close(i, *variable)?,
        K::EndTransaction { commit, chain } => Box::pin(i.frame.end_transaction(*commit, *chain)).await?,
    }
    Ok(Next::Flow(Flow::Next))
}

/// Returns the statements of the first branch whose condition is true.
async fn first_branch<'s>(
    i: &mut Interpreter<'_>,
    branches: &'s [Branch],
    otherwise: Option<&'s [Statement]>,
) -> Result<&'s [Statement]> {
    for Branch { condition, body } in branches {
        if i.holds(Some(condition)).await? {
            return Ok(body.as_slice());
        }
    }
    otherwise
        .ok_or_else(|| Error::with_sqlstate("20000", "case not found").hint("CASE statement is missing ELSE part."))
}

fn repeat<'f>(i: &'f mut Interpreter<'_>, repeated: &'f Loop) -> Recursion<'f, Result<Flow>> {
    Recursion::new(loops::run(i, repeated))
}

fn block<'f>(i: &'f mut Interpreter<'_>, block: &'f Block) -> Recursion<'f, Result<Flow>> {
    Recursion::new(async move {
        let program = i.body.program;
        for id in &block.variables {
            let variable = &program.variables[*id];
            i.place = Place::Declaration(variable.line);
            let value = match &variable.default {
                Some(default) => i.evaluate(default).await?,
                None if variable.cursor.is_some() => Typed::new(variable.name.clone(), TypeId::REFCURSOR),
                None => Typed::new(Datum::Null, TypeId::TEXT),
            };
            i.assign(&(*id).into(), value).await?;
        }
        let flow = match &block.exceptions {
            Some(exceptions) => Box::pin(with_handlers(i, &block.body, exceptions)).await?,
            None => statements(i, &block.body).await?,
        };
        Ok(if matches!(flow, Flow::Exit(label) if label == block.label) { Flow::Next } else { flow })
    })
}

async fn with_handlers(i: &mut Interpreter<'_>, body: &[Statement], exceptions: &Exceptions) -> Result<Flow> {
    let subtransaction = i.frame.begin_subtransaction().await?;
    let error = match statements(i, body).await {
        Ok(flow) => {
            i.frame.end_subtransaction(subtransaction, true).await;
            return Ok(flow);
        }
        Err(error) => error,
    };
    // Without a handler, an enclosing block or the session rolls back further.
    let handler = exceptions.handlers.iter().find(|(all, _)| all.iter().any(|one| one.matches(error.sqlstate())));
    // The session may retry a failure of the cluster, and WHEN OTHERS would hide an outage.
    let Some((_, handler)) = handler.filter(|_| error.is_caused_by_statement()) else { return Err(error) };
    i.frame.end_subtransaction(subtransaction, false).await;
    i.variables[exceptions.sqlstate].value = error.sqlstate().into();
    i.variables[exceptions.sqlerrm].value = error.message().into();
    let error = i.locate(error);
    let outer = i.caught.replace(error);
    let result = statements(i, handler).await;
    i.caught = outer;
    result
}
