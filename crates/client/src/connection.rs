//! A connection to one node, and a single attempt of a statement on it.
//!
//! Invariant: the settings that a statement needs, the statement, and the query for the resulting session state are
//! pipelined in one round trip. Dropping the connection closes it, which cancels any running statement.

use crate::Error;
use atoll_model::{ErrorKind, NodeId};
use futures::{StreamExt, TryStreamExt, stream};
use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::task::JoinHandle;
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Config, Row, SimpleQueryMessage, Socket, Statement};

/// Maximum number of cached prepared statements per connection.
const MAX_STATEMENTS: usize = 256;

pub(crate) struct Connection {
    client: tokio_postgres::Client,
    task: JoinHandle<()>,
    /// The node's number, or `None` for a standalone server.
    pub(crate) node: Option<NodeId>,
    /// Set when the node reports that it forwarded a statement, because it stores no replica of the rows.
    has_forwarded: Arc<AtomicBool>,
    statements: HashMap<String, Statement>,
    /// The session's current settings, or `None` if they are unknown.
    settings: Option<Settings>,
}

/// The session settings that a statement needs.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) read_only: bool,
    pub(crate) request_id: Option<String>,
    pub(crate) clock: String,
}

/// The outcome of one attempt.
pub(crate) struct Attempt {
    /// The returned rows and the number of affected rows.
    pub(crate) result: Result<(Vec<Row>, u64), Error>,
    /// The values of `atoll.session_clock` and `atoll.last_write` after the statement, if they could be read.
    pub(crate) left: Option<[String; 2]>,
}

impl Connection {
    pub(crate) async fn open<T>(config: &Config, tls: T) -> Result<Connection, Error>
    where
        T: MakeTlsConnect<Socket>,
        T::Stream: Send + 'static,
    {
        let (client, mut socket) = config.connect(tls).await?;
        let has_forwarded = Arc::new(AtomicBool::new(false));
        let forwarded_flag = has_forwarded.clone();
        let task = tokio::spawn(async move {
            let mut messages = stream::poll_fn(move |cx| socket.poll_message(cx));
            while let Some(Ok(message)) = messages.next().await {
                if matches!(message, AsyncMessage::Notice(n) if n.code().code() == ErrorKind::NotOwner.sqlstate()) {
                    forwarded_flag.store(true, Ordering::Relaxed);
                }
            }
        });
        let mut connection =
            Connection { client, task, node: None, has_forwarded, statements: HashMap::new(), settings: None };
        let setup_sql = "SET atoll.forwarding = notice; SELECT node FROM atoll.nodes WHERE is_this";
        let node = first_column_values(connection.client.simple_query(setup_sql).await?).pop();
        connection.node = node.and_then(|node| node.parse().ok()).map(NodeId);
        Ok(connection)
    }

    pub(crate) fn client(&self) -> &tokio_postgres::Client {
        &self.client
    }

    /// Returns true if the node has sent a forwarding notice since the last call.
    pub(crate) fn take_forwarded(&self) -> bool {
        self.has_forwarded.swap(false, Ordering::Relaxed)
    }

    /// Merges `clocks` into the session's clock and returns the result.
    pub(crate) async fn add_clocks(&mut self, clocks: [&str; 2]) -> Result<String, Error> {
        self.settings = None;
        let set = clocks.map(|clock| format!("SET atoll.session_clock = {}; ", literal(clock))).concat();
        Ok(first_column_values(self.client.simple_query(&(set + "SHOW atoll.session_clock")).await?).concat())
    }

    pub(crate) async fn prepare(&mut self, sql: &str) -> Result<Statement, Error> {
        if let Some(statement) = self.statements.get(sql) {
            return Ok(statement.clone());
        }
        let statement = self.client.prepare(sql).await?;
        if self.statements.len() >= MAX_STATEMENTS {
            self.statements.clear();
        }
        self.statements.insert(sql.to_owned(), statement.clone());
        Ok(statement)
    }

    /// Applies `settings`, runs a statement, and reads back the session state.
    pub(crate) async fn run(
        &mut self,
        statement: &Statement,
        params: &[&(dyn ToSql + Sync)],
        settings: &Settings,
    ) -> Attempt {
        let changes = settings.changes_from(self.settings.take().as_ref());
        let before = async {
            match changes.is_empty() {
                true => Ok(()),
                false => self.client.batch_execute(&changes).await,
            }
        };
        let execution = async {
            let mut stream = pin!(self.client.query_raw(statement, params.iter().copied()).await?);
            let rows = stream.as_mut().try_collect().await?;
            Ok((rows, stream.rows_affected().unwrap_or_default()))
        };
        let after = self.client.simple_query("SHOW atoll.session_clock; SHOW atoll.last_write");
        // Requests are sent in the order in which they are first polled.
        let (before, result, after): (_, Result<_, Error>, _) = futures::join!(before, execution, after);
        let final_settings: Option<[String; 2]> = match (before, after) {
            (Ok(()), Ok(after)) => first_column_values(after).try_into().ok(),
            // A write without a request ID targets a table that is not leaderless, so it does not advance the session
            // clock.
            (Ok(()), Err(_)) if result.is_err() || !settings.read_only && settings.request_id.is_none() => None,
            // Either the statement ran without its settings, or the next one would run with a stale clock.
            (Err(error), _) | (_, Err(error)) => {
                let error = Error::from(error);
                let may_have_written = !settings.read_only && result.as_ref().err().is_none_or(Error::is_indeterminate);
                // For a lost connection, the caller already treats the outcome as unknown and may retry.
                let error =
                    if may_have_written && !error.is_connection_lost() { Error::Unknown(error.into()) } else { error };
                return Attempt { result: Err(error), left: None };
            }
        };
        if result.as_ref().is_err_and(|error| !error.is_retryable() && !error.is_duplicate_request()) {
            // The schema may have changed since the statements were prepared.
            self.statements.clear();
        }
        let clock = final_settings.as_ref().map_or(&settings.clock, |[clock, _]| clock).clone();
        self.settings = Some(Settings { clock, ..settings.clone() });
        Attempt { result, left: final_settings }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Settings {
    /// Returns the SET statements that change the session from `other` to these settings.
    fn changes_from(&self, other: Option<&Settings>) -> String {
        let mut sql = String::new();
        if other.is_none_or(|other| other.read_only != self.read_only) {
            sql += &format!("SET default_transaction_read_only = {};", self.read_only);
        }
        if other.is_none_or(|other| other.request_id != self.request_id) {
            sql += &format!("SET atoll.request_id = {};", self.request_id.as_deref().map_or("DEFAULT".into(), literal));
        }
        if !self.clock.is_empty() && other.is_none_or(|other| other.clock != self.clock) {
            sql += &format!("SET atoll.session_clock = {};", literal(&self.clock));
        }
        sql
    }
}

fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns the first value of each row.
fn first_column_values(messages: Vec<SimpleQueryMessage>) -> Vec<String> {
    let first = |message| match message {
        SimpleQueryMessage::Row(row) => Some(row.try_get(0).ok().flatten().unwrap_or_default().to_owned()),
        _ => None,
    };
    messages.into_iter().filter_map(first).collect()
}
