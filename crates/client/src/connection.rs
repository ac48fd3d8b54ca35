//! A connection to one node, and one attempt at a statement there.
//!
//! Invariant: the settings that a statement needs travel before it and what it has left behind after it, all in one round trip. Dropping the connection closes it,
//! which cancels what runs.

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

/// Prepared statements that a connection keeps.
const MAX_STATEMENTS: usize = 256;

pub(crate) struct Connection {
    client: tokio_postgres::Client,
    task: JoinHandle<()>,
    /// `None`: the process is a database by itself.
    pub(crate) node: Option<NodeId>,
    /// The node has said that it is not the owner.
    has_forwarded: Arc<AtomicBool>,
    statements: HashMap<String, Statement>,
    /// As they are set there; `None`: that is not known.
    settings: Option<Settings>,
}

/// What a statement needs of its session.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    pub(crate) read_only: bool,
    pub(crate) request_id: Option<String>,
    pub(crate) clock: String,
}

/// What an attempt has come to.
pub(crate) struct Attempt {
    /// The rows, and how many were changed.
    pub(crate) result: Result<(Vec<Row>, u64), Error>,
    /// `atoll.session_clock` and `atoll.last_write` afterwards, if they were told.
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
        let told = has_forwarded.clone();
        let task = tokio::spawn(async move {
            let mut messages = stream::poll_fn(move |cx| socket.poll_message(cx));
            while let Some(Ok(message)) = messages.next().await {
                if matches!(message, AsyncMessage::Notice(n) if n.code().code() == ErrorKind::NotOwner.sqlstate()) {
                    told.store(true, Ordering::Relaxed);
                }
            }
        });
        let mut connection =
            Connection { client, task, node: None, has_forwarded, statements: HashMap::new(), settings: None };
        let hello = "SET atoll.forwarding = notice; SELECT node FROM atoll.nodes WHERE is_this";
        let node = values(connection.client.simple_query(hello).await?).pop();
        connection.node = node.and_then(|node| node.parse().ok()).map(NodeId);
        Ok(connection)
    }

    pub(crate) fn client(&self) -> &tokio_postgres::Client {
        &self.client
    }

    /// Whether the node has said that it is not the owner, since this was last asked.
    pub(crate) fn take_forwarded(&self) -> bool {
        self.has_forwarded.swap(false, Ordering::Relaxed)
    }

    /// Adds clocks to what the session there has seen: the sum.
    pub(crate) async fn add_clocks(&mut self, clocks: [&str; 2]) -> Result<String, Error> {
        self.settings = None;
        let set = clocks.map(|clock| format!("SET atoll.session_clock = {}; ", literal(clock))).concat();
        Ok(values(self.client.simple_query(&(set + "SHOW atoll.session_clock")).await?).concat())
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

    /// Runs a statement.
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
        let itself = async {
            let mut stream = pin!(self.client.query_raw(statement, params.iter().copied()).await?);
            let rows = stream.as_mut().try_collect().await?;
            Ok((rows, stream.rows_affected().unwrap_or_default()))
        };
        let after = self.client.simple_query("SHOW atoll.session_clock; SHOW atoll.last_write");
        // Requests are sent in the order in which they are first polled.
        let (before, result, after): (_, Result<_, Error>, _) = futures::join!(before, itself, after);
        let left: Option<[String; 2]> = match (before, after) {
            (Ok(()), Ok(after)) => values(after).try_into().ok(),
            // A write without a request id is to a table of which the clock says nothing.
            (Ok(()), Err(_)) if result.is_err() || !settings.read_only && settings.request_id.is_none() => None,
            // It has run without its settings, or the next statement would run without its clock.
            (Err(error), _) | (_, Err(error)) => {
                let error = Error::from(error);
                let may_have_written = !settings.read_only && result.as_ref().err().is_none_or(Error::leaves_doubt);
                // After a loss the caller knows that, and may try again.
                let error = if may_have_written && !error.is_loss() { Error::Unknown(error.into()) } else { error };
                return Attempt { result: Err(error), left: None };
            }
        };
        if result.as_ref().is_err_and(|error| !error.may_pass() && !error.is_done_before()) {
            // Their tables may have changed since they were prepared.
            self.statements.clear();
        }
        let clock = left.as_ref().map_or(&settings.clock, |[clock, _]| clock).clone();
        self.settings = Some(Settings { clock, ..settings.clone() });
        Attempt { result, left }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Settings {
    /// The statements that lead from other settings to these.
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

/// The first value of each row.
fn values(messages: Vec<SimpleQueryMessage>) -> Vec<String> {
    let first = |message| match message {
        SimpleQueryMessage::Row(row) => Some(row.try_get(0).ok().flatten().unwrap_or_default().to_owned()),
        _ => None,
    };
    messages.into_iter().filter_map(first).collect()
}
