//! Stored responses for idempotent requests. A retried request changes nothing and gets the original response.
//!
//! Invariant: a response is committed atomically with its request's writes. Looking up a response locks its idempotency
//! key until the transaction ends, so concurrent duplicates are serialized.
//!
//! A broker cannot take part in the transaction. If a request sends events to a broker, its idempotency key is
//! committed before the events are sent, and its response afterwards. The events are therefore never sent twice.

use super::changes_rows;
use atoll_model::{
    Catalog, CatalogCommand, Error, ErrorKind, Outcome, RESPONSES_TABLE, Result, Table, Value, Volatility, clock,
};
use atoll_ports::cluster::{TableLock, Transaction, WriteMode};
use atoll_ports::session::{RequestKey, StoredResponse};
use atoll_ports::site::RowChange;
use atoll_query::broker::{ExternalServices, OutgoingEvents};
use atoll_query::system::functions::routines::uses_large_objects;
use atoll_sql::catalog::functions_named;
use atoll_sql::syntax;
use atoll_sql::syntax::tree::{ClusterOperation, Dml, QualifiedName, Statement, TransactionControl};
use atoll_sql::syntax::visit::{self, NameKind, Visitor};
use std::sync::Arc;

/// The successive transactions of a request's session.
pub(crate) trait Transactions: Send {
    /// Returns the open transaction, beginning one if necessary.
    fn current(&mut self) -> Result<Arc<dyn Transaction>>;
    /// Commits the open transaction.
    fn commit_current(&mut self) -> impl Future<Output = Result<()>> + Send;
    /// Rolls the open transaction back.
    fn rollback_current(&mut self);
}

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
    fn of(statement: &Statement, catalog: &Catalog) -> Effect {
        match statement {
            Statement::Dml(statement) => Effect::of_dml(statement, catalog),
            // Each request has its own session, so EXECUTE can only run a statement that the same request has prepared.
            Statement::Prepare(prepare) => Effect::of_dml(&prepare.statement, catalog),
            // EXPLAIN ANALYZE runs its statement.
            Statement::Explain { options, statement } if options.iter().any(|option| option.name == "analyze") => {
                Effect::of(statement, catalog)
            }
            Statement::Transaction(TransactionControl::Savepoint(_) | TransactionControl::Release(_)) => {
                Effect::Repeatable
            }
            Statement::Transaction(_) => Effect::TransactionControl,
            Statement::ClusterOperation(operation) => match **operation {
                ClusterOperation::Verify(_) => Effect::Repeatable,
                _ => Effect::NonTransactional,
            },
            Statement::Set { .. }
            | Statement::Reset(_)
            | Statement::Show(_)
            | Statement::ShowCreate(_)
            | Statement::Discard(_)
            | Statement::SetConstraints { .. }
            | Statement::Execute(_)
            | Statement::Deallocate(_)
            | Statement::DeclareCursor(_)
            | Statement::Fetch { .. }
            | Statement::Move { .. }
            | Statement::CloseCursor(_)
            | Statement::Listen(_)
            | Statement::Unlisten(_)
            | Statement::Notify { .. }
            | Statement::Explain { .. }
            | Statement::Lock { .. }
            | Statement::Vacuum(_)
            | Statement::Analyze(_)
            | Statement::Checkpoint => Effect::Repeatable,
            _ => Effect::Write,
        }
    }

    fn of_dml(statement: &Dml, catalog: &Catalog) -> Effect {
        let mut calls = VolatileCalls { catalog, found: false };
        visit::walk_statement(&mut calls, &mut statement.clone());
        if calls.found || changes_rows(statement) { Effect::Write } else { Effect::Repeatable }
    }
}

/// Searches a statement for the name of a volatile routine, which may write.
struct VolatileCalls<'a> {
    catalog: &'a Catalog,
    found: bool,
}

impl Visitor for VolatileCalls<'_> {
    fn name(&mut self, kind: NameKind, name: &mut QualifiedName) {
        let mut named = self.catalog.routines().values().filter(|routine| name.name == routine.name.as_str());
        self.found |= kind == NameKind::Function
            && (named.any(|routine| routine.volatility == Volatility::Volatile)
                || functions_named(&name.name).iter().copied().any(uses_large_objects));
    }
}

/// Returns true if a request with this SQL text and an idempotency key needs a stored response.
///
/// # Errors
/// Syntax errors, or SQLSTATE 0A000 if its writes would not commit atomically with the response.
pub(crate) fn needs_stored_response(sql: &str, catalog: &Catalog) -> Result<bool> {
    let effects: Vec<Effect> = syntax::parse(sql)?.iter().map(|item| Effect::of(&item.statement, catalog)).collect();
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

/// Returns the stored response for an idempotency key, if there is one.
pub(crate) async fn find(session: &mut impl Transactions, key: &RequestKey) -> Result<Option<StoredResponse>> {
    if session.current()?.catalog().table(RESPONSES_TABLE).is_none() {
        create_response_table(session).await?;
    }
    let (txn, table) = open_response_table(session).await?;
    txn.lock_table(&table, TableLock::Write).await?;
    let Some((_, row)) = txn.find_unique(&table, None, &key_values(key, &txn.catalog())).await? else {
        return Ok(None);
    };
    let mut texts = row.into_iter().skip(KEY_COLUMNS).filter_map(|value| match value {
        Value::Text(text) => Some(text),
        _ => None,
    });
    let (Some(request), Some(response)) = (texts.next(), texts.next()) else {
        return Err(Error::internal("stored response has no text"));
    };
    if response.is_empty() {
        let message = "the broker has not confirmed the events of the first request with this Idempotency-Key";
        return Err(Error::new(ErrorKind::StatementCompletionUnknown, message)
            .indeterminate()
            .hint("The events may still be delivered. A request with a new key sends them again."));
    }
    Ok(Some(StoredResponse { request, response }))
}

/// Stores a response as part of the current transaction. If the transaction has events for a broker, commits it
/// here.
pub(crate) async fn store(
    session: &mut impl Transactions,
    external: &ExternalServices,
    key: &RequestKey,
    response: StoredResponse,
) -> Result<()> {
    let (txn, table) = open_response_table(session).await?;
    let key = key_values(key, &txn.catalog());
    let row = |response_text: String| {
        [
            key.clone(),
            vec![Value::Text(response.request.clone()), Value::Text(response_text), Value::TimestampTz(clock::now())],
        ]
        .concat()
    };
    let Some(outgoing) = OutgoingEvents::take_from(&*txn).transpose()? else {
        return txn.write(&table, vec![RowChange::Insert(row(response.response))], WriteMode::Plain).await;
    };
    let old = row(String::new());
    txn.write(&table, vec![RowChange::Insert(old.clone())], WriteMode::Plain).await?;
    session.commit_current().await?;
    drop(txn);
    let send_result = external.send(outgoing).await;
    let change = match &send_result {
        Ok(()) => RowChange::Update { old, new: row(response.response) },
        Err(error) if error.outcome() == Outcome::Determinate => RowChange::Delete(old),
        Err(_) => return send_result,
    };
    if let Err(error) = update_stored_response(session, &key, change).await {
        tracing::warn!(%error, "could not store response, retries of the request will be rejected");
        session.rollback_current();
    }
    send_result
}

async fn update_stored_response(session: &mut impl Transactions, key: &[Value], change: RowChange) -> Result<()> {
    let (txn, table) = open_response_table(session).await?;
    txn.lock_table(&table, TableLock::Write).await?;
    if txn.find_unique(&table, None, key).await?.is_some() {
        txn.write(&table, vec![change], WriteMode::Plain).await?;
    }
    session.commit_current().await
}

/// Creates the table in a transaction of its own, so that the request does not hold the catalog lock.
async fn create_response_table(session: &mut impl Transactions) -> Result<()> {
    let txn = session.current()?;
    txn.begin_statement().await?;
    txn.apply(CatalogCommand::CreateResponseTable).await?;
    session.commit_current().await
}

async fn open_response_table(session: &mut impl Transactions) -> Result<(Arc<dyn Transaction>, Arc<Table>)> {
    let txn = session.current()?;
    txn.begin_statement().await?;
    let table = txn.catalog().table(RESPONSES_TABLE).cloned();
    Ok((txn, table.ok_or_else(|| Error::internal("table for stored responses does not exist"))?))
}

/// Number of primary key columns.
const KEY_COLUMNS: usize = 3;

fn key_values(key: &RequestKey, catalog: &Catalog) -> Vec<Value> {
    let user = catalog.roles().key_of(&key.user);
    [key.endpoint.as_str(), user, key.key.as_str()].map(|text| Value::Text(text.to_owned())).into()
}
