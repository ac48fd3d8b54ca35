//! Tests that invalid replica groups, members and adopted tables are rejected with an actionable message. An adopted
//! table is one that already exists on the members, and that Atoll uses in place.
//!
//! Invariant: a rejected statement changes neither the catalog nor any member's tables.

use super::{Case, GroupFixture, run_cases};
use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::members::Host;
use atoll_e2e::server::PostgreSql;
use atoll_e2e::sql_helpers::expect_sql_error;

/// Cases that change server-wide settings come last.
const CASES: &[Case] = &[
    ("invalid options", invalid_options),
    ("a member that is down or duplicated", down_or_duplicate_member),
    ("tables that differ", adoption),
    ("servers with unsuitable settings", unsuitable_servers),
];

#[test]
fn rejects_invalid_groups_on_mariadb() {
    run_cases(&Host::mariadb(), CASES);
}

#[test]
fn rejects_invalid_groups_on_postgresql() {
    run_cases(&Host::postgresql(), CASES);
}

impl GroupFixture<'_> {
    /// Asserts that `sql` fails with SQLSTATE `expected`, that the error contains all of `words`, and that nothing
    /// changed.
    #[track_caller]
    fn assert_rejected(&mut self, sql: &str, expected: &str, words: &[&str]) {
        let before = self.snapshot_state();
        let (sqlstate, message) = expect_sql_error(&mut self.client, sql);
        let error_text = format!("{sqlstate}: {message}\n{}", self.client.detail_and_hint());
        println!("{sql}\n{error_text}");
        assert_eq!(sqlstate, expected);
        assert!(words.iter().all(|word| error_text.contains(word)), "the error does not contain all of {words:?}");
        assert_eq!(self.snapshot_state(), before);
    }

    fn snapshot_state(&mut self) -> Vec<String> {
        let catalog = [
            "SELECT name FROM atoll.sites ORDER BY 1",
            "SELECT name, quorum, commit_quorum FROM atoll.groups ORDER BY 1",
            "SELECT group_name, member FROM atoll.group_members ORDER BY 1, 2",
            "SELECT table_name FROM information_schema.tables WHERE table_schema = 'public' ORDER BY 1",
        ];
        let catalog = catalog.map(|sql| self.rows(sql)).concat();
        catalog.into_iter().chain(self.members.iter().flat_map(|member| self.host.tables(member))).collect()
    }

    /// Asserts that `site` is rejected as a member both of a new group and of `g`.
    #[track_caller]
    fn assert_member_rejected(&mut self, site: &str, expected: &str, words: &[&str]) {
        let members = format!("members 'm1, m2, {site}'");
        self.assert_rejected(&format!("CREATE SITE h ENGINE quorum OPTIONS ({members})"), expected, words);
        self.assert_rejected(&format!("ALTER SITE g OPTIONS (SET {members})"), expected, words);
    }
}

fn invalid_options(fixture: &mut GroupFixture) {
    for (options, sqlstate, word) in [
        ("quorum 'majority'", "22023", "members"),
        ("members 'm1, m2'", "22023", "3 to 15"),
        ("members 'm1, m2, m1'", "22023", "more than once"),
        ("members 'm1, m2, nobody'", "42704", "nobody"),
        ("members 'm1, m2, main'", "22023", "different engines"),
        ("members 'm1, m2, m3', quorum 'cabinet', failures '2'", "22023", "2t + 1"),
        ("members 'm1, m2, m3', quorum 'cabinet', failures '0'", "22023", "1 to 1"),
        ("members 'm1, m2, m3', election 'lottery'", "22023", "seer"),
    ] {
        fixture.assert_rejected(&format!("CREATE SITE g ENGINE quorum OPTIONS ({options})"), sqlstate, &[word]);
    }
    fixture.assert_rejected(
        "CREATE TABLE t (id int PRIMARY KEY) WITH (replication = 'quorum')",
        "22023",
        &["requires 3 sites"],
    );
    fixture.create_group_of_three();
    fixture.await_convergence();
    fixture.assert_rejected("ALTER SITE g OPTIONS (SET members 'm1, m2')", "22023", &["3 to 15"]);
    fixture.assert_rejected("ALTER SITE g OPTIONS (ADD failures '2')", "22023", &["2t + 1"]);
    fixture.assert_member_rejected("g", "22023", &["replica group"]);
}

fn down_or_duplicate_member(fixture: &mut GroupFixture) {
    fixture.ensure_sites(4);
    fixture.create_group_of_three();
    fixture.await_convergence();
    fixture.members[3].forwarder.break_now();
    fixture.assert_member_rejected("m4", "08006", &["m4"]);
    // Use a different address, so that the duplicate can only be detected in the database itself.
    let forwarder = Forwarder::to(fixture.host.address()).expect("forwarder should bind a port");
    let duplicate_site_sql = fixture.host.create_site("again", &fixture.members[1]);
    fixture.run(
        &duplicate_site_sql
            .replace(&fixture.members[1].forwarder.address().to_string(), &forwarder.address().to_string()),
    );
    fixture.assert_member_rejected("again", "42P07", &["again", "another member"]);
}

fn adoption(fixture: &mut GroupFixture) {
    const TABLE: &str = "CREATE TABLE users (id int PRIMARY KEY, n int)";
    let adopt = format!("{TABLE} TABLESPACE g OPTIONS (table 'users')");
    let recreate = format!("DROP TABLE IF EXISTS users; {TABLE}; INSERT INTO users VALUES (1, 1), (2, 2)");
    let trigger = fixture.host.by_engine(
        "CREATE TRIGGER stamp BEFORE INSERT ON users FOR EACH ROW SET NEW.n = 0",
        "CREATE TRIGGER stamp BEFORE UPDATE ON users FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    );
    for n in 1..=3 {
        fixture.query_member(
            n,
            &format!("{recreate}; CREATE TABLE parents (id int PRIMARY KEY); INSERT INTO parents VALUES (1), (2)"),
        );
    }
    fixture.create_group_of_three();
    fixture.await_convergence();
    for (change, expected, word) in [
        ("DROP TABLE users", "42804", "users"),
        ("ALTER TABLE users ADD COLUMN more int", "42804", "more"),
        ("UPDATE users SET n = 0 WHERE id = 2", "55000", "rows"),
        ("INSERT INTO users VALUES (3, 3)", "55000", "rows"),
        (trigger, "55000", "stamp"),
        ("ALTER TABLE users ADD CONSTRAINT kin FOREIGN KEY (n) REFERENCES parents (id)", "55000", "kin"),
    ] {
        fixture.query_member(3, change);
        let before = fixture.query_member(1, "SELECT * FROM users ORDER BY id");
        fixture.assert_rejected(&adopt, expected, &["m3", word]);
        assert_eq!(fixture.query_member(1, "SELECT * FROM users ORDER BY id"), before);
        fixture.query_member(3, &recreate);
    }
    fixture.run(&adopt);
    assert_eq!(fixture.rows("SELECT sum(n) FROM users"), ["3"]);
    // A new member must already have the adopted table.
    fixture.ensure_sites(4);
    fixture.assert_rejected("ALTER SITE g OPTIONS (SET members 'm1, m2, m4')", "42804", &["m4", "users"]);
}

fn unsuitable_servers(fixture: &mut GroupFixture) {
    fixture.create_group_of_three();
    fixture.await_convergence();
    let dead_forwarder = Forwarder::to(fixture.host.address()).expect("forwarder should bind a port");
    dead_forwarder.break_now();
    let port = dead_forwarder.address().port();
    match fixture.host {
        Host::MariaDb(_) => {
            fixture.ensure_sites(4);
            let start_replication_sql =
                format!("CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {port}; START SLAVE");
            for (misconfigure, word, restore) in [
                ("SET GLOBAL read_only = ON", "read_only", "SET GLOBAL read_only = OFF"),
                (&start_replication_sql, "STOP ", "STOP SLAVE; RESET SLAVE ALL"),
                (
                    "SET GLOBAL innodb_flush_log_at_trx_commit = 2",
                    "innodb_flush_log_at_trx_commit",
                    "SET GLOBAL innodb_flush_log_at_trx_commit = 1",
                ),
            ] {
                fixture.host.query_server(misconfigure);
                fixture.assert_member_rejected("m4", "55000", &[word]);
                fixture.host.query_server(restore);
            }
        }
        Host::PostgreSql(_) => {
            let no_fsync = Host::PostgreSql(PostgreSql::start());
            fixture.run(&no_fsync.create_site("careless", &no_fsync.create_member()));
            fixture.assert_member_rejected("careless", "55000", &["careless", "fsync"]);

            // Use a new database, because existing connections would keep the old setting.
            let read_only = fixture.host.create_member();
            fixture
                .host
                .query_server(&format!("ALTER DATABASE {} SET default_transaction_read_only = on", read_only.database));
            fixture.run(&fixture.host.create_site("frozen", &read_only));
            fixture.assert_member_rejected("frozen", "55000", &["frozen", "read_only"]);

            fixture.ensure_sites(4);
            let source = format!("CONNECTION 'host=127.0.0.1 port={port}' PUBLICATION feed WITH (connect = false)");
            fixture.query_member(4, &format!("CREATE SUBSCRIPTION feed {source}"));
            fixture.query_member(4, "ALTER SUBSCRIPTION feed ENABLE");
            fixture.assert_member_rejected("m4", "55000", &["m4", "SUBSCRIPTION"]);
            fixture.query_member(4, "ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE)");
            fixture.query_member(4, "DROP SUBSCRIPTION feed");
        }
    }
    fixture.create_group("h", "members 'm1, m2, m4'");
}
