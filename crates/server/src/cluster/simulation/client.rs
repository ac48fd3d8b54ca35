//! A client of a simulated node. It uses a session directly, and ends with its node.

use std::sync::Arc;
use std::time::Duration;

use atoll_model::{Error, ErrorKind, Result, Row, SqlType, Value};
use atoll_ports::mailbox::Mailbox;
use atoll_ports::rows::value_at;
use atoll_ports::session::{Database, Execution, ReplicationReply, ResultColumn, Session, Startup};
use futures::TryStreamExt as _;

use super::node::NODES;
use crate::cluster::AvailabilityWatch;

/// The length to which the statement in the context of an error is cut.
const MAX_QUOTED_CHARS: usize = 400;

pub fn number(row: &Row) -> Option<i64> {
    match row.first() {
        Some(Value::Int8(n)) => Some(*n),
        _ => None,
    }
}

fn is_busy(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::ObjectInUse | ErrorKind::SerializationFailure | ErrorKind::LockTimeout)
}

/// The result of one or more statements.
#[derive(Debug, Default)]
pub struct Reply {
    /// The rows of all statements.
    pub rows: Vec<Row>,
    /// The columns of the last statement that has returned rows.
    pub columns: Vec<ResultColumn>,
    /// The command tag of the last statement, without its count.
    pub tag: &'static str,
    /// The number of rows that the last statement has returned or changed.
    pub count: u64,
}

/// A client of a node, which connects when necessary.
pub struct Client {
    availability: AvailabilityWatch,
    is_replication: bool,
    retries_if_busy: bool,
    session: Option<Box<dyn Session>>,
    /// The statements with which [`Client::configure`] has set up the session.
    settings: String,
}

impl Client {
    pub fn new(availability: AvailabilityWatch) -> Self {
        Client { availability, is_replication: false, retries_if_busy: false, session: None, settings: String::new() }
    }

    /// Returns a client of the same node, with its own session.
    pub fn another(&self) -> Client {
        Client::new(self.availability.clone())
    }

    /// Like [`Client::another`], with a replication connection.
    pub fn for_replication(&self) -> Client {
        Client { is_replication: true, ..self.another() }
    }

    /// Makes [`Client::query`] repeat a statement that background work has failed, as a move or a site that is leaving
    /// a group can.
    pub fn retry_if_busy(&mut self) {
        self.retries_if_busy = true;
    }

    pub async fn number(&mut self, sql: &str) -> Result<i64> {
        let rows = self.query(sql).await?;
        let no_number = || Error::new(ErrorKind::DatatypeMismatch, format!("{sql}: expected a number, got {rows:?}"));
        rows.first().and_then(number).ok_or_else(no_number)
    }

    /// Waits until every node has a site.
    pub async fn wait_for_sites(&mut self) {
        let sites = format!("SELECT 1 FROM atoll.sites HAVING count(DISTINCT node) = {NODES}");
        while self.query(&sites).await.map_or(0, |rows| rows.len()) == 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Gives the nodes the settings of a new cluster, and waits until each leads its default group.
    pub async fn set_up_default_groups(&mut self) -> Result<()> {
        self.wait_for_sites().await;
        self.query("ALTER CLUSTER RESET ALL").await?;
        for (sql, expected) in [
            ("SELECT count(*) FROM atoll.group_members WHERE role IN ('leader', 'follower')", 3 * NODES),
            ("SELECT count(DISTINCT leader) FROM atoll.groups WHERE seal_quorum = 2 AND problem IS NULL", NODES),
        ] {
            while self.number(sql).await.ok() != Some(i64::from(expected)) {
                tokio::time::sleep(Duration::from_millis(250)).await;
            }
        }
        Ok(())
    }

    /// Like [`Client::execute`], but returns only the rows, and disconnects after an error.
    pub async fn query(&mut self, sql: &str) -> Result<Vec<Row>> {
        let mut result = self.execute(sql).await;
        while self.retries_if_busy && result.as_ref().is_err_and(is_busy) {
            tokio::time::sleep(Duration::from_millis(100)).await;
            result = self.execute(sql).await;
        }
        if result.is_err() {
            self.disconnect();
        }
        Ok(result?.rows)
    }

    /// Runs statements as a simple query does: outside a transaction block, they are one transaction. The session stays
    /// open after an error.
    pub async fn execute(&mut self, sql: &str) -> Result<Reply> {
        let mut session = self.take_session().await?;
        let mut reply = Reply::default();
        let result = run(&mut *session, sql, &mut reply).await;
        let sync_result = session.sync(result.is_err()).await;
        let result = result.and(sync_result);
        tracing::trace!(sql, ?result, rows = ?reply.rows, "statement finished");
        self.session = Some(session);
        result.map(|()| reply).map_err(|error| error.within(sql.chars().take(MAX_QUOTED_CHARS).collect::<String>()))
    }

    /// Closes the session, which rolls back its transaction.
    pub fn disconnect(&mut self) {
        self.session = None;
        self.settings.clear();
    }

    /// Runs `SET` statements, and remembers them for as long as the session lasts.
    pub async fn configure(&mut self, settings: String) -> Result<()> {
        self.query(&settings).await?;
        self.settings = settings;
        Ok(())
    }

    pub fn settings(&self) -> &str {
        &self.settings
    }

    /// Returns the asynchronous messages of the session.
    pub async fn mailbox(&mut self) -> Result<Arc<Mailbox>> {
        let session = self.take_session().await?;
        Ok(self.session.insert(session).mailbox())
    }

    /// Runs a replication command, and disconnects after an error.
    pub async fn replicate(&mut self, command: &str) -> Result<ReplicationReply> {
        let mut session = self.take_session().await?;
        let reply = session.replicate(command).await.map_err(|error| error.within(command))?;
        self.session = Some(session);
        Ok(reply.expect("the text should be a replication command"))
    }

    /// Takes the open session, or opens one as the superuser.
    async fn take_session(&mut self) -> Result<Box<dyn Session>> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let startup = Startup { user: "atoll".into(), is_replication: self.is_replication, ..Startup::default() };
        self.database().await?.connect(startup).await
    }

    /// Waits until the node accepts clients.
    pub async fn database(&mut self) -> Result<Arc<dyn Database>> {
        let availability = self.availability.wait_for(|availability| availability.is_ok()).await;
        let node_stopped = |_| Error::new(ErrorKind::AdminShutdown, "node has stopped");
        Ok(availability.map_err(node_stopped)?.clone()?)
    }
}

async fn run(session: &mut dyn Session, sql: &str, reply: &mut Reply) -> Result<()> {
    let statements = session.parse(sql)?;
    let is_alone = statements.len() == 1;
    for statement in statements {
        let prepared = session.prepare(statement, &[]).await?;
        if is_alone {
            session.expect_sync();
        }
        let earlier_rows = reply.rows.len();
        let mut changed_rows = None;
        match session.execute(&prepared, vec![]).await? {
            Execution::Rows { columns, rows, tag } => {
                reply.columns = columns.to_vec();
                reply.tag = tag;
                reply.rows.extend(rows);
            }
            Execution::Batches { columns, stream, tag, .. } => {
                reply.columns = columns.to_vec();
                reply.tag = tag;
                let types: Vec<SqlType> = columns.iter().map(|column| column.ty.clone()).collect();
                for batch in stream.try_collect::<Vec<_>>().await? {
                    for index in 0..batch.num_rows() {
                        let values = batch.columns().iter().zip(&types).map(|(column, ty)| value_at(column, index, ty));
                        reply.rows.push(values.collect::<Result<Row>>()?);
                    }
                }
            }
            Execution::Done { tag, rows } => {
                reply.tag = tag;
                changed_rows = rows;
            }
            Execution::CopyIn(_) | Execution::CopyOut { .. } => {}
        }
        reply.count = changed_rows.unwrap_or((reply.rows.len() - earlier_rows) as u64);
    }
    Ok(())
}
