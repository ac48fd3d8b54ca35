//! A test fixture that opens SQL sessions on a single node.

#![allow(dead_code, reason = "each test binary uses only part of this module")]

use arrow_schema::DataType;
use atoll_adapters::site::embedded::EmbeddedEngine;
use atoll_model::{Error, Result, Site as Definition, SqlType, Value, text};
use atoll_node::{Environment, Node};
use atoll_ports::session::{Database, Execution, Session, Startup};
use atoll_ports::site::{ParticipantId, Site};
use atoll_session::{EngineOptions, SqlEngine, Workspace, WorkspaceOptions};
use atoll_storage::{Store, StoreOptions};
use futures::TryStreamExt;
use std::sync::Arc;
use std::time::Duration;

pub type TestResult<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

struct TestEnvironment(Arc<EmbeddedEngine>);

impl Environment for TestEnvironment {
    fn open(&self, site: &Definition, _incarnation: u32) -> Result<Arc<dyn Site>> {
        atoll_adapters::site::open(&self.0, site)
    }
}

/// An SQL engine on a node with embedded sites. Other sites are opened when they are created.
pub struct TestServer {
    _dir: tempfile::TempDir,
    pub engine: SqlEngine,
}

impl TestServer {
    pub async fn new() -> TestResult<TestServer> {
        TestServer::with_workspace(WorkspaceOptions::default()).await
    }

    pub async fn with_workspace(workspace: WorkspaceOptions) -> TestResult<TestServer> {
        let dir = tempfile::tempdir()?;
        let store = Arc::new(Store::open(dir.path(), StoreOptions { disk_reserve: 0, ..StoreOptions::default() })?);
        let embedded = EmbeddedEngine::new(store, ParticipantId(0), 16 << 20)?;
        let node = Node::open(Box::new(TestEnvironment(embedded))).await?;
        let options = EngineOptions {
            resources: Default::default,
            statistics: true,
            audit: Default::default(),
            backup_key_file: None,
            extension_directory: None,
            lock_timeout: Duration::from_secs(10),
            synchronous_commit: true,
            max_connections: 100,
            server_settings: vec![],
            plan_cache_size: 100,
            result_cache_bytes: 1 << 20,
        };
        let workspace = Workspace::new(WorkspaceOptions { parallelism: 2, ..workspace })?;
        node.set_spill_space(workspace.spill_space());
        Ok(TestServer { _dir: dir, engine: SqlEngine::with_services(node, workspace, options, None) })
    }

    pub async fn session(&self, user: &str) -> Result<Client> {
        let startup = Startup { user: user.into(), database: "atoll".into(), process_id: 1, ..Startup::default() };
        self.connect(startup).await
    }

    pub async fn connect(&self, startup: Startup) -> Result<Client> {
        Ok(Client(self.engine.connect(startup).await?))
    }
}

/// A test client with one session.
pub struct Client(Box<dyn Session>);

impl Client {
    /// Runs each statement separately, and returns the last one's rows as lines.
    pub async fn run(&mut self, sql: &str) -> Result<Vec<String>> {
        let mut lines = vec![];
        for statement in self.0.parse(sql)? {
            let outcome = self.run_statement(statement).await;
            self.0.sync(outcome.is_err()).await?;
            lines = outcome?;
        }
        Ok(lines)
    }

    async fn run_statement(&mut self, statement: atoll_ports::session::Parsed) -> Result<Vec<String>> {
        let prepared = self.0.prepare(statement, &[]).await?;
        let show = |row: Vec<(Value, &SqlType)>| {
            let cell = |(v, ty): &(Value, &_)| if v.is_null() { "-".into() } else { text::to_text(ty, v) };
            row.iter().map(cell).collect::<Vec<_>>().join(" ")
        };
        match self.0.execute(&prepared, vec![]).await? {
            Execution::Rows { columns, rows, .. } => Ok(rows
                .into_iter()
                .map(|row| show(row.into_iter().zip(columns.iter().map(|c| &c.ty)).collect()))
                .collect()),
            Execution::Batches { columns, mut stream, .. } => {
                let mut lines = vec![];
                while let Some(batch) = stream.try_next().await? {
                    for row_index in 0..batch.num_rows() {
                        let cells = batch.columns().iter().zip(columns.iter());
                        let row = cells.map(|(array, column)| {
                            // A column of any type can hold its values as text.
                            let ty = if *array.data_type() == DataType::Utf8 { &SqlType::Text } else { &column.ty };
                            Ok((atoll_ports::rows::value_at(array, row_index, ty)?, ty))
                        });
                        lines.push(show(row.collect::<Result<Vec<_>>>()?));
                    }
                }
                Ok(lines)
            }
            Execution::Done { tag, rows } => Ok(vec![rows.map_or(tag.into(), |n| format!("{tag} {n}"))]),
            _ => Err(Error::internal("unexpected kind of statement result")),
        }
    }

    pub async fn error_sqlstate(&mut self, sql: &str) -> &'static str {
        match self.run(sql).await {
            Ok(rows) => panic!("{sql}: {rows:?}"),
            Err(error) => error.kind().sqlstate(),
        }
    }
}
