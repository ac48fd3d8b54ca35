//! Runs a fixed schedule for each isolation anomaly at each level, and expects PostgreSQL's outcomes. The choice of
//! anomalies follows Martin Kleppmann's Hermitage.
//!
//! A schedule in `anomalies.txt` starts with the rows `(:x, 5)` and `(:y, 50)`, and an open transaction in each of the
//! sessions `a`, `b` and `c`. A step is `session: statements => outcomes`. It lists an outcome for each level, and the
//! last one also applies to the stricter levels. An outcome is the sorted values, a command tag or an SQLSTATE. A step
//! that `waits` for a lock has its outcome where it `resumes`.

use super::snapshots::keys_in_each_group;
use atoll_e2e::cluster::{Cluster, SHARDED};
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{await_query_result, connect, run};
use atoll_e2e::wire::{Client, Error, Reply};
use std::collections::BTreeMap;
use std::thread::{self, JoinHandle};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];
const CREATE_TABLE: &str = "CREATE TABLE stock (id int PRIMARY KEY, n int)";
const RESET: &str = "DELETE FROM stock; INSERT INTO stock VALUES (:x, 5), (:y, 50)";
const WAITERS: &str = "SELECT count(*) FROM pg_stat_activity WHERE cardinality(pg_blocking_pids(pid)) > 0";

type Outcome = Result<Reply, Error>;

struct Sessions {
    observer: Client,
    idle: BTreeMap<&'static str, Client>,
    waiting: Option<JoinHandle<(Outcome, Client)>>,
    keys: [i32; 3],
}

impl Sessions {
    fn bind(&self, sql: &str) -> String {
        let [x, y, z] = self.keys.map(|key| key.to_string());
        sql.replace(":x", &x).replace(":y", &y).replace(":z", &z)
    }

    fn run_schedule(&mut self, schedule: &'static str, level: usize) {
        let isolation = LEVELS[level];
        let reset = self.bind(RESET);
        run(&mut self.observer, &reset);
        self.idle.values_mut().for_each(|client| run(client, &format!("BEGIN ISOLATION LEVEL {isolation}")));
        for line in schedule.lines().skip(1) {
            let (session, step) = line.split_once(": ").expect("step should name its session");
            let (sql, outcomes) = step.split_once(" => ").unwrap_or((step, ""));
            let sql = self.bind(sql);
            let (outcome, client) = match self.idle.remove(session) {
                Some(mut client) if outcomes == "waits" => {
                    self.waiting = Some(thread::spawn(move || (client.query(&sql), client)));
                    await_query_result(&mut self.observer, WAITERS, &["1"]);
                    continue;
                }
                Some(mut client) => (client.query(&sql), client),
                None => self.waiting.take().and_then(|waiting| waiting.join().ok()).expect("session should resume"),
            };
            self.idle.insert(session, client);
            let expected = outcomes.split(" | ").take(level + 1).last().unwrap_or_default();
            let is_expected = if expected.is_empty() { outcome.is_ok() } else { describe(&outcome) == expected };
            assert!(is_expected, "{isolation}: {line}\nreturned {outcome:?} in\n{schedule}");
        }
        self.idle.values_mut().for_each(|client| run(client, "ROLLBACK"));
    }
}

fn describe(outcome: &Outcome) -> String {
    match outcome {
        Ok(reply) if reply.columns.is_none() => reply.tag.clone(),
        Ok(reply) => {
            let mut values: Vec<&str> = reply.rows.iter().flatten().flatten().map(String::as_str).collect();
            values.sort_by_key(|value| (value.len(), *value));
            values.join(" ")
        }
        Err(error) => error.sqlstate().unwrap_or("lost").to_owned(),
    }
}

fn run_schedules(server: &dyn Server, keys: [i32; 3]) {
    let idle = ["a", "b", "c"].map(|name| (name, connect(server))).into();
    let mut sessions = Sessions { observer: connect(server), idle, waiting: None, keys };
    for schedule in include_str!("anomalies.txt").split("\n\n") {
        (0..LEVELS.len()).for_each(|level| sessions.run_schedule(schedule, level));
    }
}

fn run_on_one_server(server: &dyn Server) {
    run(&mut connect(server), CREATE_TABLE);
    run_schedules(server, [1, 2, 3]);
}

#[test]
fn postgres() {
    run_on_one_server(&PostgreSql::start());
}

#[test]
fn standalone_server() {
    run_on_one_server(&Atoll::start());
}

/// Each session uses another node, and each row is in another group.
#[test]
fn three_nodes() {
    let cluster = Cluster::start(3);
    let client = &mut connect(&cluster);
    run(client, &format!("{CREATE_TABLE} {SHARDED}"));
    run_schedules(&cluster, keys_in_each_group(client, "stock"));
}
