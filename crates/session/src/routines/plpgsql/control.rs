//! Runs lists of statements, blocks with their exception handlers, and conditionals.
//!
//! Invariant: before a handler runs, its block's changes to the database are undone. Variables keep their values.

use super::interpreter::{Flow, Interpreter, Place};
use super::{commands, current_row, loops, messages, returns};
use crate::routines::convert::Typed;
use atoll_model::{Error, Result};
use atoll_sql::catalog::TypeId;
use atoll_sql::stack::Recursion;
use atoll_sql::syntax::plpgsql::{Block, Branch, Exceptions, Statement, StatementKind};
use atoll_sql::types::Datum;

pub(super) fn statements<'f>(i: &'f mut Interpreter<'_>, list: &'f [Statement]) -> Recursion<'f, Result<Flow>> {
    Recursion::new(async move {
        i.frame.step().await?;
        let outer = i.place;
        let mut flow = Flow::Next;
        for Statement { kind, line } in list {
            i.place = Place::Statement(*line, kind.name());
            flow = statement(i, kind).await?;
            if !matches!(flow, Flow::Next) {
                break;
            }
        }
        i.place = outer;
        Ok(flow)
    })
}

async fn statement(i: &mut Interpreter<'_>, kind: &StatementKind) -> Result<Flow> {
    use StatementKind as K;
    match kind {
        K::Block(inner) => return block(i, inner).await,
        K::Loop(repeated) => return loops::run(i, repeated).await,
        K::If(branches, otherwise) => return first_branch(i, branches, Some(otherwise)).await,
        K::Case { operand, branches, otherwise } => {
            if let Some((variable, value)) = operand {
                i.variables[*variable] = i.evaluate(value).await?;
            }
            return first_branch(i, branches, otherwise.as_deref()).await;
        }
        K::Exit { label, continues, condition } => {
            if i.holds(condition.as_ref()).await? {
                return Ok(if *continues { Flow::Continue(*label) } else { Flow::Exit(*label) });
            }
        }
        K::Return(None) => return Ok(Flow::Return(None)),
        K::Return(Some(value)) => return Ok(Flow::Return(Some(i.evaluate(value).await?))),
        K::ReturnNext(value) => returns::next(i, value.as_ref()).await?,
        K::ReturnQuery(query) => returns::query(i, query).await?,
        K::Assign(target, value) => {
            let value = i.evaluate(value).await?;
            i.assign(target, value).await?;
        }
        K::Raise(raise) => messages::raise(i, raise).await?,
        K::RaiseAgain => return Err(messages::raise_again(i)),
        K::Assert(condition, message) => messages::assert(i, condition, message.as_ref()).await?,
        K::GetDiagnostics(items) => messages::get_diagnostics(i, items).await?,
        K::Run(command, into) => commands::run_into(i, command, into.as_ref()).await?,
        K::RunAtCursor(current, command, into) => {
            current_row::locate(i, current)?;
            commands::run_into(i, command, into.as_ref()).await?;
        }
        K::Perform(query) => {
            i.row_count = i.run(query, None).await?.count;
            i.set_found(i.row_count > 0);
        }
        K::Open(open) => commands::open(i, open).await?,
        K::Fetch(fetch) => commands::fetch(i, fetch).await?,
        K::Close(variable) => commands::close(i, *variable)?,
        K::EndTransaction { commit, chain } => i.frame.end_transaction(*commit, *chain).await?,
    }
    Ok(Flow::Next)
}

async fn first_branch(i: &mut Interpreter<'_>, branches: &[Branch], otherwise: Option<&[Statement]>) -> Result<Flow> {
    for Branch { condition, body } in branches {
        if i.holds(Some(condition)).await? {
            return statements(i, body).await;
        }
    }
    match otherwise {
        Some([]) => Ok(Flow::Next),
        Some(body) => statements(i, body).await,
        None => Err(Error::with_sqlstate("20000", "case not found").hint("CASE statement is missing ELSE part.")),
    }
}

async fn block(i: &mut Interpreter<'_>, block: &Block) -> Result<Flow> {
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
        Some(exceptions) => with_handlers(i, &block.body, exceptions).await?,
        None => statements(i, &block.body).await?,
    };
    Ok(if matches!(flow, Flow::Exit(label) if label == block.label) { Flow::Next } else { flow })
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
