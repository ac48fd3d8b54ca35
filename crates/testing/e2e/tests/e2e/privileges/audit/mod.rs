//! Tests the audit log, by reading the file that a server writes.

mod destinations;
mod events;
mod routes;
mod settings;

use atoll_e2e::pause_polling;
use atoll_e2e::server::{Atoll, Server};
use atoll_e2e::sql_helpers::{connect, run};
use atoll_e2e::wire::Client;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// A statement that is always recorded. Once its record is in the file, so are those of earlier statements.
const MARKER: &str = "RESET pgaudit.log_level";

/// Reads the records of one server as they arrive.
struct Records {
    path: PathBuf,
    client: Client,
    seen: usize,
}

impl Records {
    fn new(server: &dyn Server, path: PathBuf) -> Records {
        let mut records = Records { path, client: connect(server), seen: 0 };
        records.take();
        records
    }

    /// Returns the records since the last call.
    fn take(&mut self) -> Vec<Value> {
        run(&mut self.client, MARKER);
        let mut records = wait_for(|| {
            let text = fs::read_to_string(&self.path).ok()?;
            let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n')).skip(self.seen);
            let mut records: Vec<Value> =
                complete.map(|line| serde_json::from_str(line).expect("a record should be JSON")).collect();
            records.truncate(records.iter().position(|record| record["statement"] == MARKER)? + 1);
            Some(records)
        });
        self.seen += records.len();
        records.pop();
        records
    }

    /// Like [`Records::take`], with each record as `class command outcome objects`.
    fn summaries(&mut self) -> Vec<String> {
        self.take().iter().map(summary).collect()
    }

    /// Runs a statement, which may fail, and checks its records.
    #[track_caller]
    fn check(&mut self, client: &mut Client, sql: &str, expected: &[&str]) {
        let result = client.query(sql).map(drop);
        assert_eq!(self.summaries(), expected, "{sql}: {result:?}");
    }
}

fn summary(record: &Value) -> String {
    let objects = record["objects"].as_array().into_iter().flatten().map(|object| &object["name"]);
    let words = [&record["class"], &record["command"], &record["outcome"]].into_iter().chain(objects);
    words.map(|word| word.as_str().unwrap_or("?")).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn wait_for<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "the condition was not met");
        pause_polling(started);
    }
}

/// A server with an audit file.
struct Audited {
    server: Atoll,
    directory: TempDir,
}

impl Audited {
    /// Starts a server that records `classes` for all sessions, and runs `setup` there.
    fn start(classes: &str, setup: &str) -> (Audited, Records) {
        let directory = TempDir::new().expect("a directory should be created");
        let path = directory.path().join("audit.log");
        let mut server = Atoll::start();
        let settings = vec![("ATOLL_AUDIT_FILE", path.display().to_string()), ("ATOLL_AUDIT_LOG", classes.to_owned())];
        server.restart_with(settings).expect("the server should start");
        run(&mut connect(&server), setup);
        let records = Records::new(&server, path);
        (Audited { server, directory }, records)
    }

    fn login(&self, user: &str) -> Client {
        Client::connect(self.server.address(), user, "atoll").expect("the role should log in")
    }
}
