//! Tests for query pushdown. For each kind of operation, the external databases' own logs show which statements they
//! received.

use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server};
use atoll_e2e::sql_helpers::{rows, run};
use regex::Regex;

/// A query, its expected result, and the expected statement at each of the two sites.
struct Case {
    kind: &'static str,
    sql: &'static str,
    expected_rows: &'static [&'static str],
    /// For each site, the words that its statement must contain, in order. `None` means that the site must not be
    /// queried.
    sites: [Option<&'static [&'static str]>; 2],
    /// Text that no pushed-down statement may contain.
    forbidden: &'static str,
}

const CASES: [Case; 11] = [
    Case {
        kind: "filters and projections",
        sql: "SELECT name FROM users WHERE region = 'bj' AND score > 15 ORDER BY name",
        expected_rows: &["Cy", "Ed"],
        sites: [Some(&["name", "FROM", "WHERE", "region", "bj", "score", "> 15"]), None],
        forbidden: "email",
    },
    Case {
        kind: "co-located joins",
        sql: "SELECT u.name, r.secs FROM users u JOIN reads r ON r.uid = u.uid WHERE r.secs > 25 ORDER BY 1, 2",
        expected_rows: &["Bo,30", "Cy,40", "Di,50"],
        sites: [
            Some(&["secs", "FROM", "JOIN", "ON", "uid", "> 25"]),
            Some(&["secs", "FROM", "JOIN", "ON", "uid", "> 25"]),
        ],
        forbidden: "email",
    },
    Case {
        kind: "joins of tables that are co-located on the parent's fragmentation key",
        sql: "SELECT u.name, o.secs FROM users u JOIN offices o USING (region) WHERE u.score > 25 ORDER BY 1",
        expected_rows: &["Di,2", "Ed,1"],
        sites: [Some(&["FROM", "JOIN", "ON", "region"]), Some(&["FROM", "JOIN", "ON", "region"])],
        forbidden: "email",
    },
    Case {
        kind: "complete aggregates",
        sql: "SELECT count(*), max(score) FROM users WHERE region = 'hk'",
        expected_rows: &["2,30"],
        sites: [None, Some(&["count(*)", "max(", "score", "WHERE", "region"])],
        forbidden: "name",
    },
    Case {
        kind: "partial aggregates",
        sql: "SELECT grade, count(*), sum(score) FROM users GROUP BY grade ORDER BY grade",
        expected_rows: &["1,2,30", "2,3,100"],
        sites: [Some(&["grade", "count(", "sum(", "GROUP BY"]), Some(&["grade", "count(", "sum(", "GROUP BY"])],
        forbidden: "name",
    },
    Case {
        kind: "HAVING filters",
        sql: "SELECT grade FROM users WHERE region = 'bj' GROUP BY grade HAVING count(*) > 1",
        expected_rows: &["2"],
        sites: [Some(&["grade", "WHERE", "GROUP BY", "HAVING", "count(*)", ">", "1"]), None],
        forbidden: "name",
    },
    Case {
        kind: "ORDER BY with LIMIT",
        sql: "SELECT uid FROM users ORDER BY score DESC, uid LIMIT 2",
        expected_rows: &["u5", "u4"],
        sites: [
            Some(&["uid", "ORDER BY", "score", "DESC", "LIMIT 2"]),
            Some(&["uid", "ORDER BY", "score", "DESC", "LIMIT 2"]),
        ],
        forbidden: "name",
    },
    Case {
        kind: "distinct values",
        sql: "SELECT DISTINCT grade FROM users WHERE region = 'hk' ORDER BY grade",
        expected_rows: &["1", "2"],
        sites: [None, Some(&["grade", "GROUP BY"])],
        forbidden: "name",
    },
    Case {
        kind: "windows",
        sql: "SELECT uid, rank() OVER (PARTITION BY grade ORDER BY score DESC), sum(score) OVER (PARTITION BY grade) FROM users \
              WHERE region = 'bj' ORDER BY uid",
        expected_rows: &["u1,1,10", "u3,2,70", "u5,1,70"],
        sites: [
            Some(&[
                "uid",
                "rank() OVER (PARTITION BY",
                "grade",
                "ORDER BY",
                "score",
                "DESC",
                "sum(",
                "OVER (",
                "WHERE",
            ]),
            None,
        ],
        forbidden: "name",
    },
    Case {
        kind: "computed columns",
        sql: "SELECT sum(score * 2 + 1) FROM users WHERE region = 'bj'",
        expected_rows: &["163"],
        sites: [Some(&["sum(", "score", "* 2", "+ 1"]), None],
        forbidden: "name",
    },
    Case {
        kind: "operators whose semantics differ at the site",
        sql: "SELECT score / 20 FROM users WHERE region = 'hk' ORDER BY 1",
        expected_rows: &["1", "1"],
        sites: [None, Some(&["score", "WHERE", "region"])],
        forbidden: "/ 20",
    },
];

const DATA: [&str; 4] = [
    "CREATE TABLE offices (region varchar(10), secs int) WITH (colocate_with = 'users', colocate_on = 'region')",
    "INSERT INTO offices VALUES ('bj', 1), ('hk', 2)",
    "INSERT INTO users VALUES ('u1', 'Al', 'bj', 1, 10, 'a@x'), ('u2', 'Bo', 'hk', 1, 20, 'b@x'), ('u3', 'Cy', 'bj', 2, 20, 'c@x'), \
     ('u4', 'Di', 'hk', 2, 30, 'd@x'), ('u5', 'Ed', 'bj', 2, 50, 'e@x')",
    "INSERT INTO reads VALUES (1, 'u1', 10), (2, 'u1', 20), (3, 'u2', 30), (4, 'u3', 40), (5, 'u4', 50)",
];

/// The column names among the expected words. They are not checked at MySQL sites, where Atoll's tables use different
/// column names.
const COLUMNS: [&str; 7] = ["uid", "name", "region", "grade", "score", "email", "secs"];

/// Runs the cases over two sites. `uses_column_names` is true if the sites use Atoll's column names. `received` returns
/// the statements on Atoll's tables that each server has received since the previous call.
fn check_pushdown(sites: [String; 2], uses_column_names: bool, mut received: impl FnMut() -> [Vec<String>; 2]) {
    let atoll = Atoll::start();
    let mut client = atoll.connect().unwrap_or_else(|e| panic!("could not connect: {e}"));
    for (name, site) in ["bj", "hk"].iter().zip(sites) {
        run(&mut client, &format!("CREATE SITE {name} {site}"));
    }
    run(
        &mut client,
        "CREATE TABLE users (uid text PRIMARY KEY, name text, region varchar(10), grade int, score int, email text) PARTITION BY LIST (region)",
    );
    for name in ["bj", "hk"] {
        run(
            &mut client,
            &format!("CREATE TABLE users_{name} PARTITION OF users FOR VALUES IN ('{name}') TABLESPACE {name}"),
        );
    }
    run(
        &mut client,
        "CREATE TABLE reads (rid int PRIMARY KEY, uid text, secs int) WITH (colocate_with = 'users', colocate_on = 'uid')",
    );
    for sql in DATA {
        run(&mut client, sql);
    }
    for case in CASES {
        received();
        let result = rows(&mut client, case.sql);
        assert_eq!(result, case.expected_rows, "{}", case.kind);
        for (site_index, (statements, expected)) in received().iter().zip(case.sites).enumerate() {
            let context = format!("{}: site {site_index} received {statements:#?}", case.kind);
            let Some(words) = expected else {
                assert!(statements.is_empty(), "{context}");
                continue;
            };
            assert_eq!(statements.len(), 1, "{context}");
            let mut rest = statements[0].as_str();
            for word in words.iter().filter(|word| uses_column_names || !COLUMNS.contains(word)) {
                let offset =
                    rest.find(word).unwrap_or_else(|| panic!("{context}; {word:?} is missing or out of order"));
                rest = &rest[offset + word.len()..];
            }
            assert!(!statements[0].contains(case.forbidden), "{context}");
        }
    }
}

/// Returns the statements that `statement` captures in the part of `log` after `log_offset`, and advances the offset.
fn new_statements(log: &str, log_offset: &mut usize, statement: &Regex) -> Vec<String> {
    let new_text = log.get(*log_offset..).unwrap_or_default();
    *log_offset = log.len();
    new_text.lines().filter_map(|line| Some(statement.captures(line)?[1].to_owned())).collect()
}

#[test]
fn pushes_down_to_postgresql_sites() {
    let servers = [(); 2].map(|()| {
        let mut server = PostgreSql::start();
        server.add_setting("log_statement=all");
        server.crash();
        server.start_again().unwrap_or_else(|e| panic!("{e}"));
        server
    });
    let statement = Regex::new(r#"LOG: .*?(SELECT .*FROM "atoll"\."f\d+".*)"#).unwrap_or_else(|e| panic!("{e}"));
    let mut log_offset = [0, 0];
    let sites = [0, 1].map(|n: usize| format!("ENGINE postgres OPTIONS (url '{}')", servers[n].url()));
    check_pushdown(sites, true, || {
        [0, 1].map(|n: usize| new_statements(&servers[n].log(), &mut log_offset[n], &statement))
    });
}

#[test]
fn pushes_down_to_mariadb_sites() {
    let mut servers = [(); 2].map(|()| {
        MariaDb::start(&["general-log=1", "general-log-file=general"])
            .unwrap_or_else(|e| panic!("could not start MariaDB: {e}"))
    });
    let statement =
        Regex::new(r"(?:Query|Execute)\t.*?(SELECT .*FROM `test\d+`\.`f\d+`.*)").unwrap_or_else(|e| panic!("{e}"));
    let mut log_offset = [0, 0];
    let sites = [0, 1].map(|n: usize| {
        let url = servers[n].fresh_database().unwrap_or_else(|e| panic!("could not create a database: {e}"));
        format!("ENGINE mysql OPTIONS (url '{url}')")
    });
    check_pushdown(sites, false, || {
        [0, 1].map(|n: usize| new_statements(&servers[n].general_log(), &mut log_offset[n], &statement))
    });
}
