//! Runs the statements that control the session or the cluster.
//!
//! Invariant: none of them takes a snapshot, so SET TRANSACTION can still follow.

use super::block::TransactionBlock;
use super::bound::Portal;
use super::cursor::Cursors;
use super::prepare::Preparer;
use super::transaction::outside_block;
use super::{set, show, snapshot};
use crate::commands::analyze::Analyzer;
use crate::commands::cluster::{self, ClusterContext, DdlOptions};
use crate::routines::Routines;
use crate::statement::cancellable;
use atoll_model::{Error, ErrorKind, Result};
use atoll_ports::session::Execution;
use atoll_ports::site::BranchOptions;
use atoll_query::access::AdvisoryCall;
use atoll_sql::syntax::tree::{ClusterOperation, DiscardTarget, Setting, Statement, TransactionControl};
use std::time::Duration;

/// Returns true if a statement runs no other statement and does not block, except on a commit or a snapshot.
pub(super) fn is_short(statement: &Statement) -> bool {
    use Statement::{Deallocate, Discard, Reset, Set, Show, Transaction, Unlisten};
    matches!(statement, Transaction(_) | Set { .. } | Reset(_) | Show(_) | Discard(_) | Deallocate(_) | Unlisten(_))
}

/// Runs a control statement. Returns `None` for any other statement.
pub(super) async fn run(
    block: &mut TransactionBlock,
    cursors: &mut Cursors,
    portal: Portal<'_>,
) -> Result<Option<Execution>> {
    let tag = match &portal.bound.syntax.statement {
        Statement::Transaction(control) => control_transaction(block, cursors, control).await?,
        Statement::Set { setting: Setting::TransactionSnapshot(id), .. } => {
            Box::pin(snapshot::import(block, id)).await.map(|()| "SET")?
        }
        Statement::Set { local, setting } => {
            block.change_settings(|block| set::set(block, setting, *local))?;
            if let Setting::Transaction(modes) = setting
                && block.is_open()
            {
                Box::pin(snapshot::apply_system_time(block, modes)).await?;
            }
            "SET"
        }
        Statement::Reset(name) => {
            block.change_settings(|block| set::reset(block, name.as_deref())).map(|()| "RESET")?
        }
        Statement::Show(name) => return show::show(block, name.as_deref()).map(Some),
        Statement::Discard(target) => Box::pin(discard(block, cursors, *target)).await?,
        Statement::Prepare(prepare) => {
            Preparer::new(block, cursors).prepare_named(prepare, portal).map(|()| "PREPARE")?
        }
        Statement::Deallocate(Some(name)) => block.state.statements.lock().deallocate(name).map(|()| "DEALLOCATE")?,
        Statement::Deallocate(None) => {
            block.state.statements.lock().clear();
            "DEALLOCATE ALL"
        }
        Statement::Fetch { direction, cursor } => {
            return Ok(Some(make_cancellable(cursors.fetch(cursor, *direction, &block.identity().zone).await?, block)));
        }
        Statement::Move { direction, cursor } => return cursors.skip(cursor, *direction).await.map(Some),
        Statement::CloseCursor(Some(name)) => cursors.lock().close(name).map(|()| "CLOSE CURSOR")?,
        Statement::CloseCursor(None) => {
            cursors.lock().close_all();
            "CLOSE CURSOR ALL"
        }
        // Connection pools send this whenever a connection is returned.
        Statement::Unlisten(_) if !block.current.is_used() && !block.state.mailbox.is_listening() => "UNLISTEN",
        Statement::Vacuum(arguments) => Box::pin(analyzer(block).vacuum(arguments)).await.map(|()| "VACUUM")?,
        Statement::Analyze(arguments) => Box::pin(analyzer(block).analyze(arguments)).await.map(|()| "ANALYZE")?,
        Statement::CreateDatabase { .. } if block.current.is_explicit() => return Err(inside_block("CREATE DATABASE")),
        Statement::Drop(drop)
            if drop.kind == atoll_sql::syntax::tree::ObjectKind::Database && block.current.is_explicit() =>
        {
            return Err(inside_block("DROP DATABASE"));
        }
        // Every commit is already durable.
        Statement::Checkpoint => "CHECKPOINT",
        Statement::ClusterOperation(operation) => return Box::pin(control_cluster(block, operation)).await.map(Some),
        _ => return Ok(None),
    };
    Ok(Some(Execution::Done { tag, rows: None }))
}

pub(super) fn is_commit(statement: &Statement) -> bool {
    matches!(statement, Statement::Transaction(TransactionControl::Commit { .. } | TransactionControl::Prepare(_)))
}

/// Commits or rolls back the transaction, and closes its cursors. Returns true if it has committed.
pub(super) async fn end_transaction(block: &mut TransactionBlock, cursors: &mut Cursors, commit: bool) -> Result<bool> {
    let committed = block.end(commit).await;
    cursors.end_transaction(matches!(committed, Ok(true)));
    committed
}

async fn control_transaction(
    block: &mut TransactionBlock,
    cursors: &mut Cursors,
    control: &TransactionControl,
) -> Result<&'static str> {
    use TransactionControl as Control;
    if matches!(control, Control::Commit { .. }) {
        cursors.close_without_hold();
    }
    if let Control::RollbackTo(name) = control
        && let Some(index) = block.current.savepoint_index(name)
    {
        cursors.close_since(index);
    }
    // A cursor can outlive these statements, but the data that it sees cannot.
    if matches!(control, Control::Commit { .. } | Control::RollbackTo(_)) && !block.current.is_failed() {
        cursors.materialize().await?;
    }
    match control {
        Control::Begin(modes) | Control::Start(modes) => {
            let options = set::apply_modes(block, modes)?;
            // The transaction may already have begun.
            block.set_options(options)?;
            if block.current.is_explicit() {
                block.warn("25001", "there is already a transaction in progress");
            } else {
                block.begin(options);
            }
            if !modes.is_empty() {
                // After an error, the block is open and failed, so later statements cannot read the present by mistake.
                Box::pin(snapshot::apply_system_time(block, modes)).await?;
            }
            Ok(if matches!(control, Control::Begin(_)) { "BEGIN" } else { "START TRANSACTION" })
        }
        Control::Commit { chain } | Control::Rollback { chain } => {
            let commit = matches!(control, Control::Commit { .. });
            let options = block.options();
            if !block.current.is_explicit() {
                if *chain {
                    return Err(outside_block(if commit { "COMMIT AND CHAIN" } else { "ROLLBACK AND CHAIN" }));
                }
                block.warn("25P01", "there is no transaction in progress");
            }
            let chained_modes = chain.then(|| block.settings().nominal_modes());
            let committed = end_transaction(block, cursors, commit).await?;
            if let Some(modes) = chained_modes {
                block.begin(options);
                set::change_nominal_modes(block, |nominal| *nominal = modes);
            }
            Ok(if committed { "COMMIT" } else { "ROLLBACK" })
        }
        Control::Savepoint(name) => block.savepoint(name).map(|()| "SAVEPOINT"),
        Control::Release(name) => {
            block.current.release(name)?;
            let remaining = block.current.savepoints();
            block.state.advisory.release_savepoints(remaining);
            cursors.release_savepoints(remaining);
            Ok("RELEASE")
        }
        Control::RollbackTo(name) => block.rollback_to(name).await.map(|()| "ROLLBACK"),
        Control::Prepare(gid) => Box::pin(prepare_transaction(block, cursors, gid)).await,
        Control::CommitPrepared(gid) | Control::RollbackPrepared(gid) => {
            let commit = matches!(control, Control::CommitPrepared(_));
            let tag = if commit { "COMMIT PREPARED" } else { "ROLLBACK PREPARED" };
            if block.is_open() {
                return Err(inside_block(tag));
            }
            let maintenance = block.shared().cluster.maintenance();
            let identity = block.identity();
            let finished = maintenance.finish_prepared(gid, &identity.current_user, identity.database, commit).await;
            block.record_commit();
            finished.map(|()| tag)
        }
    }
}

async fn prepare_transaction(block: &mut TransactionBlock, cursors: &mut Cursors, gid: &str) -> Result<&'static str> {
    if !block.current.is_explicit() {
        block.warn("25P01", "there is no transaction in progress");
    }
    if !block.is_open() {
        return Ok("ROLLBACK");
    }
    if block.current.is_failed() {
        return end_transaction(block, cursors, false).await.map(|_| "ROLLBACK");
    }
    if cursors.lock().has_new_with_hold() {
        return Err(Error::unsupported("cannot PREPARE a transaction that has created a cursor WITH HOLD"));
    }
    cursors.close_without_hold();
    block.prepare(gid).await?;
    // As in PostgreSQL, the session keeps the transaction's settings.
    end_transaction(block, cursors, true).await.map(|_| "PREPARE TRANSACTION")
}

fn inside_block(command: &str) -> Error {
    Error::new(ErrorKind::ActiveTransaction, format!("{command} cannot run inside a transaction block"))
}

async fn discard_temporary(block: &mut TransactionBlock, cursors: &mut Cursors) -> Result<()> {
    if block.state.temporary.get().is_none() {
        return Ok(());
    }
    cursors.materialize().await?;
    let txn = block.transaction()?;
    txn.begin_statement().await?;
    let cx = block.context(txn, vec![]);
    Box::pin(crate::commands::temporary::discard(&cx)).await
}

async fn discard(block: &mut TransactionBlock, cursors: &mut Cursors, target: DiscardTarget) -> Result<&'static str> {
    match target {
        DiscardTarget::All if block.current.is_explicit() => Err(inside_block("DISCARD ALL")),
        DiscardTarget::All => {
            set::reset(block, Some("session_authorization"))?;
            set::reset(block, None)?;
            block.state.advisory.call(AdvisoryCall::UnlockAll, 0, Duration::ZERO).await?;
            block.state.mailbox.unlisten(None);
            block.state.statements.lock().clear();
            block.state.discard_sequences();
            cursors.lock().close_all();
            discard_temporary(block, cursors).await.map(|()| "DISCARD ALL")
        }
        DiscardTarget::Sequences => {
            block.state.discard_sequences();
            Ok("DISCARD SEQUENCES")
        }
        // Plans are invalidated automatically when the catalog changes.
        DiscardTarget::Plans => Ok("DISCARD PLANS"),
        DiscardTarget::Temporary => discard_temporary(block, cursors).await.map(|()| "DISCARD TEMP"),
    }
}

async fn control_cluster(block: &TransactionBlock, operation: &ClusterOperation) -> Result<Execution> {
    let cx = ClusterContext {
        shared: block.shared(),
        identity: block.identity(),
        is_in_block: block.current.is_explicit(),
        txn: block.current.txn().map(|txn| &**txn),
        ddl: DdlOptions {
            settings: block.settings().clone(),
            routines: &Routines,
            process_id: block.state.process_id,
            lock_timeout: block.options().lock_timeout,
            interrupt: block.state.interrupt.clone(),
            mailbox: block.state.mailbox.clone(),
        },
    };
    if cluster::resolves_tables(&cx, operation) {
        crate::commands::temporary::share(&block.state, block.options().lock_timeout).await?;
    }
    let mut notices = vec![];
    let new_context = || {
        let options = BranchOptions { lock_timeout: block.options().lock_timeout, ..BranchOptions::default() };
        block.context(block.state.begin(options), vec![])
    };
    let result = cluster::run(&cx, operation, &new_context, &mut notices).await;
    for notice in notices {
        block.state.notice(block.settings(), notice);
    }
    Ok(make_cancellable(result?, block))
}

fn make_cancellable(execution: Execution, block: &TransactionBlock) -> Execution {
    let Execution::Batches { columns, schema, stream, tag } = execution else { return execution };
    let stream = cancellable(stream, block.state.canceller.clone());
    Execution::Batches { columns, schema, stream, tag }
}

fn analyzer(block: &TransactionBlock) -> Analyzer<'_> {
    Analyzer {
        shared: block.shared(),
        session: &block.state,
        settings: block.settings(),
        identity: block.identity(),
        catalog: block.catalog(),
    }
}
