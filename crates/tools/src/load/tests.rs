//! Tests that load into a private PostgreSQL server. Each row must be either loaded or rejected, exactly once.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::atomic::Ordering;

use super::pipeline::{Batch, LineRange, LoadError, RowsOutcome};
use super::*;
use atoll_bench::Server;
use clap::Parser;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    load: LoadArgs,
}

struct Fixture {
    server: Server,
    directory: tempfile::TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let server = Server::postgres(None, &[]).await.expect("PostgreSQL should start; scripts/test installs it");
        let directory = tempfile::tempdir().expect("a temporary directory");
        let fixture = Self { server, directory };
        fixture.query("CREATE TABLE t (id int PRIMARY KEY, name text NOT NULL, v numeric CHECK (v >= 0))").await;
        fixture
    }

    async fn query(&self, sql: &str) -> Vec<String> {
        let mut client = self.server.target.connect().await.expect("the server should accept connections");
        let result = client.query(sql).await.expect("the statement should succeed");
        result.rows.iter().map(|r| r.get(0).unwrap_or_default().into_owned()).collect()
    }

    async fn ids(&self) -> BTreeSet<u64> {
        let ids = self.query("SELECT id FROM t").await;
        ids.iter().map(|id| id.parse().expect("an id is a number")).collect()
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).expect("the file is written");
        path.to_string_lossy().into_owned()
    }

    async fn load(&self, arguments: &[&str]) -> bool {
        let url = format!("postgres://atoll@{}/{}", self.server.target.address(), self.server.database());
        let cli = Cli::try_parse_from(["load", "t", "--url", &url].iter().chain(arguments))
            .expect("the flags should be valid");
        load(&cli.load).await.expect("the load should start")
    }

    /// Returns the line, SQLSTATE and content of each rejected row.
    fn rejects(&self, file: &str) -> Vec<(u64, String, String)> {
        let Ok(mut reader) = csv::Reader::from_path(format!("{file}.rej")) else {
            return Vec::new();
        };
        let records = reader.records().map(|r| r.expect("the reject file is CSV"));
        records.map(|r| (r[0].parse().expect("a line number"), r[1].to_owned(), r[3].to_owned())).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_row_is_loaded_or_rejected() {
    let fixture = Fixture::start().await;
    for (seed, batch_rows, jobs) in [(1u64, "1", "1"), (2, "7", "3"), (3, "1000", "2"), (4, "100000", "1")] {
        fixture.query("TRUNCATE t").await;
        let mut text = "v,id,name\n".to_owned();
        let mut good = BTreeSet::new();
        let mut bad = Vec::new();
        for id in 0..1000u64 {
            let line = id + 2;
            // A hash chooses the defect, so that bad rows occur both alone and in runs.
            let kind = (id / 3).wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_mul(seed) >> 57;
            let row = match kind {
                0 => (format!("x,{id},n"), "22P02"),
                1 => (format!("-1,{id},n"), "23514"),
                2 => (format!("1,{id}"), "22P04"),
                3 => (format!("1,{id},"), "23502"),
                4 => (format!("1,{id},\"quoted, \"\"name\"\"\""), ""),
                _ => (format!("1,{id},n"), ""),
            };
            text.push_str(&row.0);
            text.push('\n');
            if row.1.is_empty() {
                good.insert(id);
            } else {
                bad.push((line, row.1.to_owned(), row.0));
            }
        }
        assert!(bad.len() > 10 && good.len() > 500, "seed {seed} makes {} bad rows", bad.len());
        let file = fixture.write("rows.csv", &text);
        let allowed = bad.len().to_string();
        let flags = ["--max-errors", &allowed, "--batch-rows", batch_rows, "--jobs", jobs, &file];
        assert!(fixture.load(&flags).await, "seed {seed}");
        assert_eq!(fixture.ids().await, good, "seed {seed}");
        let mut rejected = fixture.rejects(&file);
        rejected.sort();
        assert_eq!(rejected, bad, "seed {seed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stopped_load_can_be_resumed() {
    let fixture = Fixture::start().await;
    let mut text = "id,name\n".to_owned();
    for id in 0..5000 {
        text.push_str(&if id == 1234 { "oops,n\n".to_owned() } else { format!("{id},n\n") });
    }
    let file = fixture.write("rows.csv", &text);
    assert!(!fixture.load(&["--batch-rows", "100", "--jobs", "2", &file]).await);
    let loaded = fixture.ids().await;
    let rejects = fixture.rejects(&file);
    // Line 2 is row 0. The rows that are neither loaded nor rejected form one range at the end of the file.
    let processed: BTreeSet<u64> = loaded.iter().map(|id| id + 2).chain(rejects.iter().map(|r| r.0)).collect();
    assert_eq!(processed.len(), loaded.len() + rejects.len(), "no row should be both loaded and rejected");
    let next = processed.last().expect("at least one row should be processed") + 1;
    assert!(processed.iter().copied().eq(2..next), "no row should be skipped");
    assert!(rejects.iter().any(|(line, code, _)| (*line, code.as_str()) == (1236, "22P02")));
    let resume_line = next.to_string();
    assert!(fixture.load(&["--from-line", &resume_line, &file]).await);
    assert_eq!(fixture.ids().await.len() + rejects.len(), 5000);
}

/// If the server fails for a reason unrelated to the rows, the missing rows are reported and can be loaded later.
#[tokio::test(flavor = "multi_thread")]
async fn rows_missing_after_a_statement_error_can_be_loaded() {
    let fixture = Fixture::start().await;
    fixture
        .query(
            "CREATE FUNCTION full_disk() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
        RAISE EXCEPTION 'no space' USING ERRCODE = '53100'; END $$",
        )
        .await;
    fixture
        .query(
            "CREATE TRIGGER full_disk BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.id = 35) EXECUTE FUNCTION full_disk()",
        )
        .await;
    let rows: String = (2..=60).map(|id| format!("{id},\"n\nn\"\n\n")).collect();
    let file = fixture.write("rows.csv", &format!("id,name\n{rows}"));
    assert!(!fixture.load(&["--batch-rows", "10", "--jobs", "1", &file]).await);
    // Each row takes three lines, starting at line 2. The fourth batch starts with row 32.
    assert_eq!(fixture.ids().await, (2..32).collect());
    fixture.query("DROP TRIGGER full_disk ON t").await;
    let from = (2 + 3 * 30).to_string();
    assert!(fixture.load(&["--from-line", &from, "--to-line", "100", &file]).await);
    assert_eq!(fixture.ids().await, (2..=34).collect());
    assert!(fixture.load(&["--from-line", "101", &file]).await);
    assert_eq!(fixture.ids().await, (2..=60).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn json_and_gzip_and_globs() {
    let fixture = Fixture::start().await;
    let mut compressed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    compressed
        .write_all(b"{\"name\":\"a\\nb\",\"id\":1,\"v\":12345678901234567890.5}\n\n{\"id\":2}\n")
        .expect("in memory");
    let compressed = compressed.finish().expect("in memory");
    std::fs::write(fixture.directory.path().join("a.jsonl.gz"), compressed).expect("the file is written");
    fixture.write("b.jsonl", "{\"id\":3,\"name\":\"c\",\"v\":null}\nnonsense\n");
    let glob = fixture.directory.path().join("*.jsonl*").to_string_lossy().into_owned();
    assert!(fixture.load(&["--max-errors", "1", &glob]).await);
    assert_eq!(fixture.ids().await, BTreeSet::from([1, 3]));
    assert_eq!(fixture.query("SELECT v FROM t WHERE name = E'a\\nb'").await, ["12345678901234567890.5"]);
    let rejects = fixture.rejects(&fixture.directory.path().join("a.jsonl.gz").to_string_lossy());
    assert_eq!(rejects, [(3, "23502".to_owned(), "{\"id\":2}".to_owned())]);
    let rejects = fixture.rejects(&fixture.directory.path().join("b.jsonl").to_string_lossy());
    assert_eq!(rejects, [(2, "22P04".to_owned(), "nonsense".to_owned())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_breaks_is_reported_as_unknown() {
    let fixture = Fixture::start().await;
    let target = fixture.server.target.clone();
    let (sender, receiver) = mpsc::channel(1);
    let counters = Arc::new(Counters::default());
    let sink: Arc<RejectSink> = Arc::new(|r: &Reject<'_>| panic!("unexpected rejected row: {r:?}"));
    let loader = Loader { target: target.clone(), jobs: 1, max_errors: 0 };
    let running = tokio::spawn({
        let counters = counters.clone();
        async move { loader.run(receiver, counters, sink).await }
    });
    // A trigger terminates the session in the middle of a COPY.
    fixture
        .query(
            "CREATE FUNCTION hang_up() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
        PERFORM pg_terminate_backend(pg_backend_pid()); RETURN NEW; END $$",
        )
        .await;
    fixture
        .query("CREATE TRIGGER hang_up BEFORE INSERT ON t FOR EACH ROW WHEN (NEW.id = 15) EXECUTE FUNCTION hang_up()")
        .await;
    for first in [1u64, 11, 21] {
        let mut batch =
            Batch { statement: "COPY t (id, name) FROM STDIN WITH (FORMAT csv)".into(), ..Batch::default() };
        for id in first..first + 10 {
            batch.data.extend_from_slice(format!("{id},n\n").as_bytes());
            batch.end_row(id);
        }
        sender.send(batch).await.expect("batches are received even after a failure");
    }
    drop(sender);
    let outcome = running.await.expect("the loader does not panic");
    assert!(matches!(outcome.failure, Some(LoadError::Unknown(_))), "{:?}", outcome.failure);
    let part = |first, last, fate| LineRange { first, last, outcome: fate };
    assert_eq!(outcome.ranges, [part(1, 10, RowsOutcome::Done), part(11, 20, RowsOutcome::Unknown)]);
    assert_eq!(outcome.resume_line, Some(21));
    assert_eq!(counters.loaded.load(Ordering::Acquire), 10);
    assert_eq!(fixture.ids().await.len(), 10);
}
