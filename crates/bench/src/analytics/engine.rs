//! A database under comparison, and the loading of data.
//!
//! Invariant: all engines get the same bytes, one after another, and generating them does not count as load time.

use std::io::{self, Write};
use std::time::Instant;

use atoll_cli::client::{Client, quote_literal};
use atoll_cli::term;

use super::duckdb::DuckDb;
use super::results::{Timed, texts};
use crate::error::{BenchError, unexpected};
use crate::servers::{Server, process_tree_cpu_seconds};

/// Rows per COPY. They are generated in memory first.
const ROWS_PER_COPY: usize = 1_000_000;
const MESSAGE_BYTES: usize = 1 << 20;

/// The rows of a table as lines of CSV.
pub type Lines = Box<dyn Iterator<Item = io::Result<String>>>;

/// The contents of a database.
#[derive(Default)]
pub struct Data {
    /// The statements that create the tables.
    pub tables: Vec<String>,
    /// The statements that create secondary indexes, which DuckDB does not get.
    pub indexes: Vec<String>,
    /// The name and rows of each table.
    pub rows: Vec<(String, Lines)>,
}

impl Data {
    /// Takes the tables and indexes from a script.
    pub fn new(schema: &str, rows: Vec<(String, Lines)>) -> Data {
        let statements = |kind: &str| schema.split(';').filter(|sql| sql.contains(kind)).map(str::to_owned).collect();
        Data { tables: statements("CREATE TABLE"), indexes: statements("CREATE INDEX"), rows }
    }
}

/// A connection to Atoll, PostgreSQL or DuckDB.
pub struct Engine {
    pub(super) name: &'static str,
    connection: Connection,
    process: Option<u32>,
    pub(super) load_seconds: Option<f64>,
    pub(super) analyze_seconds: Option<f64>,
}

enum Connection {
    Server(Box<Client>),
    DuckDb(DuckDb),
}

impl Engine {
    /// Connects to a server.
    pub async fn connect(server: &Server) -> Result<Engine, BenchError> {
        let connection = Connection::Server(Box::new(server.target.connect().await?));
        Ok(Engine::new(server.name, server.process(), connection))
    }

    pub(super) fn duckdb(duckdb: DuckDb) -> Engine {
        Engine::new("DuckDB", Some(duckdb.process()), Connection::DuckDb(duckdb))
    }

    fn new(name: &'static str, process: Option<u32>, connection: Connection) -> Engine {
        Engine { name, connection, process, load_seconds: None, analyze_seconds: None }
    }

    pub(super) fn is_server(&self) -> bool {
        matches!(self.connection, Connection::Server(_))
    }

    /// Returns the CPU time of the engine's processes so far, in steps of 10 ms.
    pub(super) fn cpu_milliseconds(&self) -> f64 {
        process_tree_cpu_seconds(self.process) * 1e3
    }

    pub(super) async fn query(&mut self, sql: &str) -> Result<Timed, BenchError> {
        match &mut self.connection {
            Connection::DuckDb(duckdb) => duckdb.query(sql),
            Connection::Server(client) => {
                let started = Instant::now();
                let result = client.query(sql).await?;
                Ok(Timed { milliseconds: started.elapsed().as_secs_f64() * 1e3, rows: texts(&result) })
            }
        }
    }

    /// Runs statements that count as load time.
    async fn run_load(&mut self, statements: &[String]) -> Result<(), BenchError> {
        for sql in statements {
            let seconds = self.query(sql).await?.milliseconds / 1e3;
            *self.load_seconds.get_or_insert(0.0) += seconds;
        }
        Ok(())
    }

    async fn copy(&mut self, table: &str, csv: &[u8], rows: u64) -> Result<(), BenchError> {
        let Connection::Server(client) = &mut self.connection else {
            let mut file = tempfile::NamedTempFile::new()?;
            file.write_all(csv)?;
            let path = quote_literal(&file.path().to_string_lossy());
            let options = "FORMAT csv, HEADER false, AUTO_DETECT false, ALLOW_QUOTED_NULLS false";
            return self.run_load(&[format!("COPY {table} FROM {path} ({options})")]).await;
        };
        let started = Instant::now();
        client.copy_start(&format!("COPY {table} FROM STDIN WITH (FORMAT csv)")).await?;
        for message in csv.chunks(MESSAGE_BYTES) {
            client.copy_data(message).await?;
        }
        let loaded = client.copy_end().await?;
        *self.load_seconds.get_or_insert(0.0) += started.elapsed().as_secs_f64();
        if loaded == rows { Ok(()) } else { Err(unexpected(format!("{table}: {loaded} of {rows} rows were loaded"))) }
    }
}

/// Creates, fills and analyzes the tables.
pub async fn load(engines: &mut [&mut Engine], data: Data, indexes_last: bool) -> Result<(), BenchError> {
    let (early, late) = data.indexes.split_at(if indexes_last { 0 } else { data.indexes.len() });
    for engine in engines.iter_mut() {
        engine.run_load(&data.tables).await?;
        if engine.is_server() {
            engine.run_load(early).await?;
        }
    }
    for (table, lines) in data.rows {
        term::eprint_line(format_args!("Loading {table}"));
        let mut lines = lines.peekable();
        while lines.peek().is_some() {
            let mut csv = Vec::new();
            let mut rows = 0;
            for line in lines.by_ref().take(ROWS_PER_COPY) {
                writeln!(csv, "{}", line?)?;
                rows += 1;
            }
            for engine in engines.iter_mut() {
                engine.copy(&table, &csv, rows).await?;
            }
        }
    }
    for engine in engines {
        if engine.is_server() {
            engine.run_load(late).await?;
        }
        engine.analyze_seconds = Some(engine.query("VACUUM ANALYZE").await?.milliseconds / 1e3);
        engine.query("CHECKPOINT").await?;
    }
    Ok(())
}
