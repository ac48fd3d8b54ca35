//! Stored responses for idempotent requests. A retried request changes nothing and gets the original response.
//!
//! Invariant: a response is committed atomically with its request's writes. Looking up a response locks its key until
//! the transaction ends, so concurrent duplicates are serialized. A broker commits independently. In that case the key
//! is committed before the events are sent and the response afterwards, so events are never sent twice.

use super::{SqlSession, control};
use crate::broker::Outgoing;
use crate::pg::parse::{self, Statement};
use crate::{clock, dml};
use atoll_model::{ANSWERS, CatalogCommand, Error, ErrorKind, Outcome, Result, Table, Value};
use atoll_ports::cluster::{TableLock, Transaction};
use atoll_ports::session::{KeptAnswer, RequestKey};
use atoll_ports::site::RowChange;
use datafusion::sql::sqlparser::ast::Statement as Ast;
use std::sync::Arc;

/// How a statement affects a request with an idempotency key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// The statement can safely run again.
    Repeatable,
    /// The statement writes in the request's transaction.
    Write,
    /// The statement begins or ends a transaction, which separates the writes from the stored response.
    TransactionControl,
    /// The statement changes the cluster outside any transaction.
    NonTransactional,
}

impl Effect {
    fn of(statement: &Statement) -> Effect {
        match statement {
            Statement::Sql(ast) => Effect::of_sql(ast),
            Statement::Vacuum { .. }
            | Statement::Analyze { .. }
            | Statement::Checkpoint
            | Statement::SetConstraints { .. }
            | Statement::CreateExtension
            | Statement::Verify { .. } => Effect::Repeatable,
            other if control::is_own_control(other) => Effect::NonTransactional,
            _ => Effect::Write,
        }
    }

    fn of_sql(ast: &Ast) -> Effect {
        match ast {
            Ast::StartTransaction { .. } | Ast::Commit { .. } | Ast::Rollback { .. } => Effect::TransactionControl,
            // Each request has its own session, so EXECUTE can only run what the same request has prepared.
            Ast::Prepare { statement, .. } => Effect::of_sql(statement),
            Ast::Query(query) if !dml::changes_rows(query) => Effect::Repeatable,
            Ast::Explain { .. } => Effect::Repeatable,
            other if control::is_control(other) => Effect::Repeatable,
            _ => Effect::Write,
        }
    }
}

/// Returns true if a request with this SQL text and an idempotency key needs a stored response.
///
/// # Errors
/// Syntax errors, or SQLSTATE 0A000 if its writes would not commit atomically with the response.
pub(super) fn are_needed_for(sql: &str) -> Result<bool> {
    let effects: Vec<Effect> = parse::parse(sql)?.iter().map(|item| Effect::of(&item.statement)).collect();
    if effects.contains(&Effect::NonTransactional) {
        return Err(Error::unsupported(
            "Idempotency-Key is not supported for statements that run outside a transaction",
        )
        .hint("Omit the header, and check the state of the cluster before you retry."));
    }
    let writes = effects.contains(&Effect::Write);
    if writes && effects.contains(&Effect::TransactionControl) {
        return Err(Error::unsupported("Idempotency-Key is not supported together with BEGIN, COMMIT or ROLLBACK")
            .hint("Omit those statements. A request is already one transaction."));
    }
    Ok(writes)
}

impl SqlSession {
    /// Returns the stored response for an idempotency key, if there is one.
    pub(super) async fn find_answer(&mut self, key: &RequestKey) -> Result<Option<KeptAnswer>> {
        if self.catalog().table(ANSWERS).is_none() {
            self.create_answers().await?;
        }
        let (txn, table) = self.answers().await?;
        txn.lock_table(&table, TableLock::Write).await?;
        let Some((_, row)) = txn.find_unique(&table, None, &values(key)).await? else { return Ok(None) };
        let mut texts = row.into_iter().skip(KEY).filter_map(|value| match value {
            Value::Text(text) => Some(text),
            _ => None,
        });
        let (Some(request), Some(answer)) = (texts.next(), texts.next()) else {
            return Err(Error::internal("stored response has no text"));
        };
        if answer.is_empty() {
            let message = "the broker has not confirmed the events of the first request with this Idempotency-Key";
            return Err(Error::new(ErrorKind::StatementCompletionUnknown, message)
                .indeterminate()
                .hint("The events may still be delivered. A request with a new key sends them again."));
        }
        Ok(Some(KeptAnswer { request, answer }))
    }

    /// Stores a response as part of the current transaction. If the transaction has events for a broker, commits it
    /// here.
    pub(super) async fn write_answer(&mut self, key: &RequestKey, kept: KeptAnswer) -> Result<()> {
        let (txn, table) = self.answers().await?;
        let row = |answer: String| {
            [
                values(key),
                vec![Value::Text(kept.request.clone()), Value::Text(answer), Value::TimestampTz(clock::now())],
            ]
            .concat()
        };
        let Some(outgoing) = Outgoing::of(&*txn).transpose()? else {
            return txn.write(&table, vec![RowChange::Insert(row(kept.answer))]).await;
        };
        let old = row(String::new());
        txn.write(&table, vec![RowChange::Insert(old.clone())]).await?;
        self.current.commit().await?;
        drop(txn);
        let sent = self.engine.outside.send(outgoing).await;
        let change = match &sent {
            Ok(()) => RowChange::Update { old, new: row(kept.answer) },
            Err(error) if error.outcome() == Outcome::Determinate => RowChange::Delete(old),
            Err(_) => return sent,
        };
        if let Err(error) = self.change_answer(key, change).await {
            tracing::warn!(%error, "could not store response, retries of the request will be rejected");
            self.current.rollback();
        }
        sent
    }

    async fn change_answer(&mut self, key: &RequestKey, change: RowChange) -> Result<()> {
        let (txn, table) = self.answers().await?;
        txn.lock_table(&table, TableLock::Write).await?;
        if txn.find_unique(&table, None, &values(key)).await?.is_some() {
            txn.write(&table, vec![change]).await?;
        }
        self.current.commit().await.map(drop)
    }

    /// Creates the table in a transaction of its own, so that the request does not hold the catalog lock.
    async fn create_answers(&mut self) -> Result<()> {
        let txn = self.transaction()?;
        txn.begin_statement().await?;
        txn.apply(CatalogCommand::CreateAnswers).await?;
        self.current.commit().await.map(drop)
    }

    async fn answers(&mut self) -> Result<(Arc<dyn Transaction>, Arc<Table>)> {
        let txn = self.transaction()?;
        txn.begin_statement().await?;
        let table = txn.catalog().table(ANSWERS).cloned();
        Ok((txn, table.ok_or_else(|| Error::internal("table for stored responses does not exist"))?))
    }
}

/// Number of primary key columns.
const KEY: usize = 3;

fn values(key: &RequestKey) -> Vec<Value> {
    [&key.endpoint, &key.user, &key.key].map(|text| Value::Text(text.clone())).into()
}
