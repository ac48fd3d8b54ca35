//! Compares the changefeed and a restore of a run's tables with the tables themselves.
//!
//! The checks use no time of day, because the nodes' clocks may jump.

use crate::server::Server;
use crate::sql_helpers::{await_query_result, connect, rows, run, verify_findings};
use crate::wire::Client;
use tempfile::TempDir;

/// Each table of the workload, and its unique column.
const TABLES: [(&str, &str); 2] = [("lists", "unique_k"), ("tokens", "token")];

/// The events that do not start from the row that the previous event of their key has left.
const BROKEN_EVENTS: &str = "
    SELECT key, before, previous FROM (
        SELECT key, before, lag(after) OVER (PARTITION BY source->>'table', key ORDER BY event_id) AS previous
        FROM changes WHERE op <> 't') events
    WHERE before IS DISTINCT FROM previous";

/// The change log of a workload, and a changefeed of its tables.
#[derive(Debug)]
pub struct Archive {
    _repository: TempDir,
}

impl Archive {
    /// Turns the change log on. Call it after [`super::Workload::new`], and before the clients run.
    ///
    /// # Panics
    /// If a statement fails.
    pub fn start(server: &dyn Server) -> Archive {
        let repository = TempDir::new().expect("should create a directory");
        let client = &mut connect(server);
        run(client, &format!("CREATE REPOSITORY vault OPTIONS (url '{}', log 'on')", repository.path().display()));
        await_query_result(client, "SELECT count(*) > 0 FROM atoll.backups WHERE restorable_until IS NOT NULL", &["t"]);
        run(client, "CREATE CHANGEFEED feed FOR lists, tokens INTO changes WITH (initial = true)");
        Archive { _repository: repository }
    }

    /// Checks the changefeed and the restore after the clients have stopped, and turns the change log off.
    ///
    /// # Panics
    /// If one of them differs from the tables.
    pub fn check(self, server: &dyn Server) {
        let client = &mut connect(server);
        // Events are published in commit order, so all earlier ones are there when this one is.
        run(client, "INSERT INTO tokens VALUES (-1, -1)");
        await_query_result(client, "SELECT count(*) FROM changes WHERE after->>'token' = '-1'", &["1"]);
        assert_eq!(rows(client, BROKEN_EVENTS), [""; 0]);
        for (table, column) in TABLES {
            let expected = rows(client, &format!("SELECT to_jsonb(t)::text FROM {table} t ORDER BY 1"));
            assert_eq!(published_rows(client, table), expected);
            assert_eq!(restored_rows(client, table, column), expected);
        }
        for sql in ["DROP CHANGEFEED feed", "DROP TOPIC changes", "DROP REPOSITORY vault"] {
            run(client, sql);
        }
    }
}

fn published_rows(client: &mut Client, table: &str) -> Vec<String> {
    let events = format!("changes WHERE source->>'table' = '{table}'");
    let latest = format!("SELECT DISTINCT ON (key) after FROM {events} ORDER BY key, event_id DESC");
    rows(client, &format!("SELECT after::text FROM ({latest}) events WHERE after IS NOT NULL ORDER BY 1"))
}

/// Restores a table beside the original, and reads each row through the rebuilt index of its unique column.
fn restored_rows(client: &mut Client, table: &str, column: &str) -> Vec<String> {
    run(client, &format!("RESTORE TABLE {table} AS restored FROM vault AS OF 'latest'"));
    assert_eq!(verify_findings(client, "VERIFY TABLE restored"), [""; 0]);
    let lookup = format!("SELECT to_jsonb(r)::text FROM restored r WHERE r.{column} = t.{column}");
    let restored = rows(client, &format!("SELECT ({lookup}) FROM restored t ORDER BY 1"));
    run(client, "DROP TABLE restored");
    restored
}
