//! End-to-end tests for external databases as sites: adopting their existing tables as fragments, importing schemas,
//! altering sites, and inspecting and resolving distributed transactions. No site password may ever be displayed.

use atoll_e2e::server::{Atoll, Crash as _, PostgreSql, Server, atoll_command};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::process::Output;
use std::time::{Duration, Instant};

/// The password in every site URL. The servers use trust authentication and ignore it.
const PASSWORD: &str = "s3cret-of-the-site";

/// The views that could expose options, statements or settings.
const VIEWS: [&str; 15] = [
    "atoll.sites",
    "atoll.tables",
    "atoll.fragments",
    "atoll.replicas",
    "atoll.moves",
    "atoll.transactions",
    "atoll.in_doubt",
    "atoll.transactions_log",
    "pg_tablespace",
    "pg_foreign_server",
    "pg_foreign_table",
    "pg_user_mappings",
    "pg_settings",
    "pg_description",
    "pg_roles",
];

struct Fixture {
    atoll: Atoll,
    hongkong: PostgreSql,
    beijing: PostgreSql,
}

fn site_url(server: &PostgreSql) -> String {
    format!("postgres://{}:{PASSWORD}@{}/{}", server.user(), server.address(), server.database())
}

impl Fixture {
    fn start() -> (Fixture, Client) {
        let fixture = Fixture { atoll: Atoll::start(), hongkong: PostgreSql::start(), beijing: PostgreSql::start() };
        let mut client = connect(&fixture.atoll);
        for (name, server) in [("hongkong", &fixture.hongkong), ("beijing", &fixture.beijing)] {
            run(&mut client, &format!("CREATE SITE {name} ENGINE postgres OPTIONS (url '{}')", site_url(server)));
        }
        (fixture, client)
    }
}

const CREATE_USERS_SQL: &str = "CREATE TABLE users (uid text PRIMARY KEY, name varchar(40), region text NOT NULL)";

#[test]
fn adopts_existing_tables_as_fragments() {
    let (fixture, mut client) = Fixture::start();
    let mut hongkong = connect(&fixture.hongkong);
    run(&mut hongkong, CREATE_USERS_SQL);
    run(&mut hongkong, "INSERT INTO users SELECT 'h' || n, 'Name ' || n, 'hk' FROM generate_series(1, 100) n");
    run(
        &mut client,
        "CREATE TABLE users (uid text PRIMARY KEY, name varchar(40), region text NOT NULL CHECK (region <> 'mars')) \
                      PARTITION BY LIST (region)",
    );
    let adopt = "CREATE TABLE users_hk PARTITION OF users FOR VALUES IN ('hk') TABLESPACE hongkong OPTIONS (table 'public.users')";
    run(&mut hongkong, "INSERT INTO users VALUES ('b1', NULL, 'bj')");
    assert_eq!(
        expect_sql_error(&mut client, adopt),
        ("23514".into(), "1 row of the adopted table does not belong to fragment \"users_hk\"".into())
    );
    run(&mut hongkong, "DELETE FROM users WHERE uid = 'b1'");
    run(&mut client, adopt);
    run(&mut client, "CREATE TABLE users_bj PARTITION OF users FOR VALUES IN ('bj') TABLESPACE beijing");

    assert_eq!(rows(&mut client, "SELECT count(*), min(name) FROM users"), ["100,Name 1"]);
    // One statement writes to both servers.
    run(&mut client, "INSERT INTO users VALUES ('h101', 'Ann', 'hk'), ('b1', 'Bo', 'bj')");
    run(&mut client, "UPDATE users SET name = 'Anne' WHERE uid = 'h101'");
    assert_eq!(rows(&mut hongkong, "SELECT name FROM users WHERE uid = 'h101'"), ["Anne"]);
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO users VALUES ('h1', 'again', 'bj')").0, "23505");
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO users VALUES ('m1', 'Marvin', 'mars')").0, "23514");
    // Changes made directly at the site are visible immediately.
    run(&mut hongkong, "UPDATE users SET name = 'Zoe' WHERE uid = 'h2'");
    assert_eq!(rows(&mut client, "SELECT name FROM users WHERE uid = 'h2'"), ["Zoe"]);
    assert_eq!(expect_sql_error(&mut client, "ALTER TABLE users ADD COLUMN age int").0, "0A000");

    run(&mut client, "TRUNCATE users");
    assert_eq!(rows(&mut hongkong, "SELECT count(*) FROM users"), ["0"]);
    run(&mut client, "INSERT INTO users VALUES ('h1', 'Ann', 'hk')");
    run(&mut client, "DROP TABLE users");
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(rows(&mut hongkong, "SELECT uid FROM users"), ["h1"]);

    // Adopt the table as a single fragment, first with a CHECK that its rows violate.
    let adopt_whole = |check: &str| {
        format!(
            "CREATE TABLE people (uid text PRIMARY KEY {check}, name varchar(40), region text NOT NULL) \
             TABLESPACE hongkong OPTIONS (table 'users')"
        )
    };
    assert_eq!(expect_sql_error(&mut client, &adopt_whole("CHECK (uid > 'x')")).0, "23514");
    run(&mut client, &adopt_whole(""));
    assert_eq!(rows(&mut client, "SELECT uid, region FROM people"), ["h1,hk"]);
    let (_, message) = expect_sql_error(
        &mut client,
        "CREATE TABLE twice (uid text PRIMARY KEY, name varchar(40), region text NOT NULL) \
         TABLESPACE hongkong OPTIONS (table 'public.users')",
    );
    assert!(message.contains("already adopted"), "{message}");

    // An update must not reach the site's foreign keys as a deletion.
    let create_lists = "CREATE TABLE lists (id int PRIMARY KEY, place int UNIQUE, weight float8)";
    run(&mut hongkong, "SET search_path = public");
    run(&mut hongkong, create_lists);
    run(&mut hongkong, "INSERT INTO lists VALUES (1, 1, 0), (2, 2, 0)");
    run(&mut client, &format!("{create_lists} TABLESPACE hongkong OPTIONS (table 'lists')"));
    run(&mut client, "UPDATE lists SET place = 3 - place");
    run(&mut hongkong, "CREATE TABLE items (list int REFERENCES lists ON UPDATE CASCADE ON DELETE CASCADE)");
    run(&mut hongkong, "INSERT INTO items VALUES (1), (2)");
    run(&mut client, "UPDATE lists SET id = id + 10");
    assert_eq!(expect_sql_error(&mut client, "UPDATE lists SET place = 3 - place").0, "23505");
    assert_eq!(rows(&mut hongkong, "SELECT list FROM items ORDER BY 1"), ["11", "12"]);
    run(&mut client, "UPDATE lists SET weight = '-0'");
    assert_eq!(rows(&mut hongkong, "SELECT weight FROM lists"), ["-0", "-0"]);

    let create_base = "CREATE TABLE base (id int PRIMARY KEY)";
    run(&mut hongkong, create_base);
    run(&mut hongkong, "CREATE TABLE heir () INHERITS (base)");
    let adopt_base = format!("{create_base} TABLESPACE hongkong OPTIONS (table 'base')");
    assert_eq!(expect_sql_error(&mut client, &adopt_base).0, "42809");
}

#[test]
fn schemas_are_imported() {
    let (fixture, mut client) = Fixture::start();
    let mut hongkong = connect(&fixture.hongkong);
    for sql in [
        "CREATE TABLE customers (id serial PRIMARY KEY, email text NOT NULL UNIQUE, since timestamptz DEFAULT now(), kind text DEFAULT 'plain'::text)",
        "INSERT INTO customers (email) VALUES ('a@x'), ('b@x')",
        "CREATE TABLE orders (id bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, customer int NOT NULL REFERENCES customers (id), total numeric(10,2))",
        "SELECT setval('orders_id_seq', 501, false)",
        "CREATE TABLE places (id int PRIMARY KEY, at point)",
        "CREATE TABLE notes (text text)",
        "CREATE VIEW shown AS SELECT 1",
    ] {
        run(&mut hongkong, sql);
    }
    let (sqlstate, message) = expect_sql_error(&mut client, "IMPORT FOREIGN SCHEMA public FROM SERVER hongkong");
    assert_eq!(sqlstate, "0A000");
    assert_eq!(message, "2 tables of schema \"public\" of site \"hongkong\" cannot be imported");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.tables"), ["0"]);
    run(&mut client, "IMPORT FOREIGN SCHEMA public EXCEPT (places, notes) FROM SERVER hongkong INTO public");
    assert_eq!(rows(&mut client, "SELECT name FROM atoll.tables ORDER BY 1"), ["customers", "orders"]);
    assert_eq!(
        rows(&mut client, "INSERT INTO customers (email) VALUES ('c@x') RETURNING id, kind, since IS NOT NULL"),
        ["3,plain,t"]
    );
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO customers (email) VALUES ('a@x')").0, "23505");
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO customers (email) VALUES (NULL)").0, "23502");
    assert_eq!(rows(&mut client, "SELECT nextval(pg_get_serial_sequence('orders', 'id'))"), ["501"]);
    // The site enforces its own foreign key.
    assert_eq!(expect_sql_error(&mut client, "INSERT INTO orders (customer, total) VALUES (99, 1)").0, "23503");
    run(&mut client, "INSERT INTO orders (customer, total) VALUES (1, 12.5)");
    assert_eq!(
        rows(&mut client, "SELECT email, total FROM customers JOIN orders ON customers.id = customer"),
        ["a@x,12.50"]
    );
    assert_eq!(
        expect_sql_error(&mut client, "IMPORT FOREIGN SCHEMA public LIMIT TO (nothing) FROM SERVER hongkong").0,
        "42P01"
    );
    assert_eq!(expect_sql_error(&mut client, "IMPORT FOREIGN SCHEMA elsewhere FROM SERVER hongkong").0, "3F000");
    assert_eq!(expect_sql_error(&mut client, "IMPORT FOREIGN SCHEMA atoll FROM SERVER hongkong").0, "3F000");
    assert_eq!(expect_sql_error(&mut client, "IMPORT FOREIGN SCHEMA public FROM SERVER nowhere").0, "42704");
    run(&mut client, "CREATE ROLE clerk LOGIN");
    let mut clerk = Client::connect(fixture.atoll.address(), "clerk", "atoll").unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(expect_sql_error(&mut clerk, "IMPORT FOREIGN SCHEMA public FROM SERVER hongkong").0, "42501");
    assert_eq!(expect_sql_error(&mut clerk, "SELECT atoll.resolve_transaction('x', 'commit')").0, "42501");
}

#[test]
fn sites_are_altered_and_passwords_are_not_shown() {
    let (fixture, mut client) = Fixture::start();
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) TABLESPACE hongkong");
    let url = site_url(&fixture.hongkong);
    let mut outputs = vec![];
    for (sql, sqlstate) in [
        (format!("ALTER SITE hongkong OPTIONS (SET url '{url}nowhere')"), "08006"),
        (format!("ALTER SITE hongkong OPTIONS (SET url '{}')", site_url(&fixture.beijing)), "42P01"),
        (format!("ALTER SITE hongkong OPTIONS (ADD url '{url}')"), "42710"),
        (format!("ALTER SITE hongkong OPTIONS (SET url '{url}?nonsense=1')"), "22023"),
        (format!("ALTER SITE hongkong OPTIONS (SET url '{url}' '{url}')"), "42601"),
        (format!("ALTER SITE hongkong OPTIONS (SET url '{url}"), "42601"),
        (format!("ALTER SITE nowhere OPTIONS (SET url '{url}')"), "42704"),
        (format!("CREATE SITE x ENGINE postgres OPTIONS (uri '{url}')"), "22023"),
    ] {
        let (actual_sqlstate, message) = expect_sql_error(&mut client, &sql);
        assert_eq!(actual_sqlstate, sqlstate, "{sql}: {message}");
        outputs.push(message);
    }
    run(
        &mut client,
        &format!("ALTER SITE hongkong OPTIONS (SET url '{url}?application_name=altered', ADD pool_size '3')"),
    );
    run(&mut client, "INSERT INTO t VALUES (1)");
    let altered_connections_sql = "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name = 'altered'";
    assert_eq!(rows(&mut connect(&fixture.hongkong), altered_connections_sql), ["t"]);

    // The password must not appear in any error, view, setting or log line.
    for view in VIEWS {
        let output = rows(&mut client, &format!("SELECT * FROM {view}"));
        outputs.extend(output);
    }
    outputs.extend(rows(&mut client, "SHOW ALL"));
    outputs.push(std::fs::read_to_string(fixture.atoll.log()).unwrap_or_else(|e| panic!("{e}")));
    if let Some(output) = outputs.iter().find(|text| text.contains(PASSWORD)) {
        panic!("a password was exposed: {output}");
    }
}

fn run_txn_command(fixture: &Fixture, arguments: &[&str]) -> Output {
    let mut command = atoll_command().unwrap_or_else(|e| panic!("{e}"));
    command.arg("txn").args(arguments).args(["--format", "csv", "--url", &fixture.atoll.url()]);
    command.output().unwrap_or_else(|e| panic!("{command:?}: {e}"))
}

#[test]
fn connects_to_local_server_over_unix_socket() {
    let atoll = Atoll::start();
    let server = PostgreSql::start();
    let mut client = connect(&atoll);
    run(&mut client, &format!("CREATE SITE near ENGINE postgres OPTIONS (url '{}')", server.socket_url()));
    run(&mut client, "CREATE TABLE notes (id int PRIMARY KEY, text text) WITH (sites = 'near')");
    run(&mut client, "INSERT INTO notes VALUES (1, 'one'), (2, 'two')");
    assert_eq!(rows(&mut client, "SELECT text FROM notes WHERE id = 2"), ["two"]);
    let socket_connections_sql =
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE application_name LIKE 'atoll%' AND client_addr IS NULL";
    assert_eq!(rows(&mut connect(&server), socket_connections_sql), ["t"]);
}

#[test]
fn lists_and_resolves_distributed_transactions() {
    let (mut fixture, mut client) = Fixture::start();
    run(&mut client, "CREATE TABLE t (id int, region text, PRIMARY KEY (id, region)) PARTITION BY LIST (region)");
    for (region, site) in [("hk", "hongkong"), ("bj", "beijing")] {
        run(
            &mut client,
            &format!("CREATE TABLE t_{region} PARTITION OF t FOR VALUES IN ('{region}') TABLESPACE {site}"),
        );
    }
    run(&mut client, "BEGIN");
    run(&mut client, "INSERT INTO t VALUES (1, 'hk'), (1, 'bj')");
    let open_transactions_sql =
        "SELECT state, participants, has_writes, transaction_name FROM atoll.transactions WHERE has_writes";
    let output = rows(&mut connect(&fixture.atoll), open_transactions_sql);
    assert!(output == ["active,{hongkong,beijing},t,-"] || output == ["active,{beijing,hongkong},t,-"], "{output:?}");
    run(&mut client, "COMMIT");
    let log = "SELECT outcome, participants, created_at <= ended_at, reason FROM atoll.transactions_log \
               ORDER BY created_at DESC LIMIT 1";
    let deadline = Instant::now() + Duration::from_secs(60);
    while rows(&mut client, log) != ["committed,{hongkong,beijing},t,-"] {
        assert!(Instant::now() < deadline, "{:?}", rows(&mut client, log));
        std::thread::sleep(Duration::from_millis(50));
    }
    let name = rows(&mut client, "SELECT transaction_name FROM atoll.transactions_log LIMIT 1").remove(0);
    let cluster = name.split('_').nth(1).unwrap_or_else(|| panic!("{name}")).to_owned();
    assert_eq!(rows(&mut client, "SELECT count(*) FROM atoll.in_doubt"), ["0"]);

    // Simulate a prepared transaction left behind by another node that has failed.
    let orphan = format!("atoll_{cluster}_9-1_1");
    let mut hongkong = connect(&fixture.hongkong);
    let site = rows(&mut client, "SELECT site_id FROM atoll.sites WHERE name = 'hongkong'").remove(0);
    run(&mut hongkong, "CREATE TABLE marks (id int)");
    run(&mut hongkong, "BEGIN");
    run(&mut hongkong, "INSERT INTO marks VALUES (1)");
    run(&mut hongkong, &format!("PREPARE TRANSACTION '{orphan}_{site}'"));
    let in_doubt = "SELECT site, transaction_name, owner, decision, age_ms >= 0, problem FROM atoll.in_doubt";
    assert_eq!(rows(&mut client, in_doubt), [format!("hongkong,{orphan},another node,-,t,-")]);
    let list_output = run_txn_command(&fixture, &["list"]);
    assert!(
        list_output.status.success() && String::from_utf8_lossy(&list_output.stdout).contains(&orphan),
        "{list_output:?}"
    );
    assert_eq!(
        expect_sql_error(&mut client, &format!("SELECT atoll.resolve_transaction('{orphan}', 'perhaps')")).0,
        "22023"
    );
    assert_eq!(
        expect_sql_error(&mut client, &format!("SELECT atoll.resolve_transaction('{name}', 'rollback')")).0,
        "42704"
    );
    let resolve_output = run_txn_command(&fixture, &["resolve", &orphan, "commit"]);
    assert!(resolve_output.status.success(), "{resolve_output:?}");
    assert_eq!(rows(&mut hongkong, "SELECT count(*) FROM marks"), ["1"]);
    let second_resolve_output = run_txn_command(&fixture, &["resolve", &orphan, "commit"]);
    assert_eq!(second_resolve_output.status.code(), Some(1), "{second_resolve_output:?}");
    assert_eq!(rows(&mut client, "SELECT reason FROM atoll.transactions_log LIMIT 1"), ["resolved by hand"]);

    // The transaction log survives a restart, and a site that is down is reported.
    fixture.atoll.kill();
    fixture.atoll.restart().unwrap_or_else(|e| panic!("{e}"));
    fixture.beijing.crash();
    let mut client = connect(&fixture.atoll);
    assert_eq!(
        rows(&mut client, &format!("SELECT outcome FROM atoll.transactions_log WHERE transaction_name = '{name}'")),
        ["committed"]
    );
    let problems_sql = "SELECT site, gid, problem IS NOT NULL FROM atoll.in_doubt";
    assert_eq!(rows(&mut client, problems_sql), ["beijing,-,t"]);
}

#[test]
fn rejects_distributed_commit_without_prepared_transactions() {
    let (fixture, mut client) = Fixture::start();
    let mut server_without_prepared_transactions = PostgreSql::start();
    server_without_prepared_transactions.add_setting("max_prepared_transactions=0");
    server_without_prepared_transactions.crash();
    server_without_prepared_transactions.start_again().unwrap_or_else(|e| panic!("{e}"));
    let mut site_client = connect(&server_without_prepared_transactions);
    run(&mut site_client, "CREATE TABLE t (id int, region text, PRIMARY KEY (id, region))");
    run(
        &mut client,
        &format!(
            "CREATE SITE plain ENGINE postgres OPTIONS (url '{}')",
            site_url(&server_without_prepared_transactions)
        ),
    );
    run(&mut client, "CREATE TABLE t (id int, region text, PRIMARY KEY (id, region)) PARTITION BY LIST (region)");
    run(&mut client, "CREATE TABLE t_p PARTITION OF t FOR VALUES IN ('p') TABLESPACE plain OPTIONS (table 't')");
    run(&mut client, "CREATE TABLE t_hk PARTITION OF t FOR VALUES IN ('hk') TABLESPACE hongkong");
    run(&mut client, "INSERT INTO t VALUES (1, 'p'), (2, 'p')");
    let (sqlstate, message) = expect_sql_error(&mut client, "INSERT INTO t VALUES (3, 'p'), (3, 'hk')");
    assert_eq!(
        (sqlstate.as_str(), message.as_str()),
        ("55000", "prepared transactions are disabled at site \"plain\"")
    );
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["2"]);
    drop(fixture);
}

#[test]
fn more_clients_than_pooled_connections_make_progress() {
    let (fixture, mut client) = Fixture::start();
    for (table, site) in [("west", "hongkong"), ("east", "beijing")] {
        run(&mut client, &format!("ALTER SITE {site} OPTIONS (ADD pool_size '3')"));
        run(&mut client, &format!("CREATE TABLE {table} (id int PRIMARY KEY, n int) WITH (sites = '{site}')"));
        run(&mut client, &format!("INSERT INTO {table} SELECT g, 0 FROM generate_series(0, 11) g"));
    }
    let started = Instant::now();
    std::thread::scope(|scope| {
        for id in 0..12 {
            let fixture = &fixture;
            scope.spawn(move || {
                let mut client = connect(&fixture.atoll);
                // Half of the clients access the sites in the opposite order.
                let mut tables = ["west", "east"];
                tables.rotate_left(id % 2);
                for _ in 0..10 {
                    run(&mut client, "BEGIN");
                    tables.iter().for_each(|t| run(&mut client, &format!("UPDATE {t} SET n = n + 1 WHERE id = {id}")));
                    run(&mut client, "COMMIT");
                }
            });
        }
    });
    // A deadlock on the connection pools would last until the 30 s timeout.
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
    assert_eq!(rows(&mut client, "SELECT sum(l.n), sum(r.n) FROM west l JOIN east r USING (id)"), ["120,120"]);
}

#[test]
fn read_consistency_is_fixed_per_transaction() {
    let (_fixture, mut client) = Fixture::start();
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY) WITH (fragments = 2, sites = 'hongkong, beijing')");
    run(&mut client, "INSERT INTO t SELECT generate_series(1, 10)");
    assert_eq!(rows(&mut client, "SHOW atoll.read_consistency"), ["cluster"]);
    assert_eq!(expect_sql_error(&mut client, "SET atoll.read_consistency = 'both'").0, "22023");
    run(&mut client, "SET atoll.read_consistency = 'site'");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["10"]);
    run(&mut client, "BEGIN");
    run(&mut client, "SET LOCAL atoll.read_consistency = 'cluster'");
    assert_eq!(rows(&mut client, "SELECT count(*) FROM t"), ["10"]);
    assert_eq!(
        expect_sql_error(&mut client, "SET atoll.read_consistency = 'site'"),
        ("25001".into(), "SET atoll.read_consistency must be called before any query".into())
    );
    run(&mut client, "ROLLBACK");
    assert_eq!(rows(&mut client, "SHOW atoll.read_consistency"), ["site"]);
}

/// The site computes such updates itself. Results and errors must be those of a lock and a write.
#[test]
fn updates_at_a_site_obey_constraints() {
    const SITE_UPDATES: &str = "atoll_statement_routes_total{route=\"site_update\"}";
    let (fixture, mut client) = Fixture::start();
    let client = &mut client;
    for (table, check, disabled, site_updates) in [
        ("plain", "", "", 2.0),
        ("checked", "CHECK (balance >= 0)", "", 2.0),
        ("locked", "CHECK (balance >= 0)", "site_update", 0.0),
    ] {
        let columns = format!("id int PRIMARY KEY, balance bigint NOT NULL {check}, bonus bigint");
        run(client, &format!("CREATE TABLE {table} ({columns}) WITH (sites = 'hongkong')"));
        run(client, &format!("INSERT INTO {table} VALUES (1, 100, NULL)"));
        run(client, &format!("SET atoll.disabled_routes = '{disabled}'"));
        let update = |value: &str, id: i32| format!("UPDATE {table} SET balance = {value} WHERE id = {id}");
        let route = if disabled.is_empty() { "Route: site_update" } else { "Route: point" };
        assert!(rows(client, &format!("EXPLAIN {}", update("balance - 30", 1))).iter().any(|line| line == route));
        let before = fixture.atoll.metric(SITE_UPDATES);
        run(client, &update("balance - 30", 1));
        run(client, &update("balance - 30", 2));
        assert_eq!(fixture.atoll.metric(SITE_UPDATES) - before, site_updates, "{table}");

        let message = format!("null value in column \"balance\" of relation \"{table}\" violates not-null constraint");
        for value in ["NULL", "balance + bonus"] {
            assert_eq!(expect_sql_error(client, &update(value, 1)), ("23502".into(), message.clone()));
        }
        if !check.is_empty() {
            assert_eq!(expect_sql_error(client, &update("balance - 71", 1)).0, "23514");
            // The site has already written the row that fails the check.
            let overdraw = update("balance - 71", 1);
            run(client, &format!("DO 'BEGIN {overdraw}; EXCEPTION WHEN check_violation THEN NULL; END'"));
        }
        assert_eq!(rows(client, &format!("SELECT balance FROM {table}")), ["70"]);
    }
}
