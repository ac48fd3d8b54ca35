//! Tests that invalid groups, members and adopted tables are rejected with an actionable message.
//!
//! Invariant: a rejected statement changes neither the catalog nor any member's tables.

use super::{Bed, Case, each};
use atoll_e2e::asking::refused;
use atoll_e2e::forwarder::Forwarder;
use atoll_e2e::members::Host;
use atoll_e2e::server::PostgreSql;

/// Cases that change server-wide settings come last.
const CASES: &[Case] = &[
    ("invalid options", options),
    ("a member that is down or duplicated", absent),
    ("tables that differ", adoption),
    ("servers with unsuitable settings", unfit),
];

#[test]
fn at_mariadb() {
    each(&Host::mariadb(), CASES);
}

#[test]
fn at_postgresql() {
    each(&Host::postgresql(), CASES);
}

impl Bed<'_> {
    /// Asserts that `sql` fails with SQLSTATE `expected`, that the error contains all of `words`, and that nothing
    /// changed.
    #[track_caller]
    fn refuses(&mut self, sql: &str, expected: &str, words: &[&str]) {
        let before = self.everything();
        let (sqlstate, message) = refused(&mut self.client, sql);
        let said = format!("{sqlstate}: {message}\n{}", self.client.advice());
        println!("{sql}\n{said}");
        assert_eq!(sqlstate, expected);
        assert!(words.iter().all(|word| said.contains(word)), "the error does not contain all of {words:?}");
        assert_eq!(self.everything(), before);
    }

    fn everything(&mut self) -> Vec<String> {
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
    fn refuses_member(&mut self, site: &str, expected: &str, words: &[&str]) {
        let members = format!("members 'm1, m2, {site}'");
        self.refuses(&format!("CREATE SITE h ENGINE quorum OPTIONS ({members})"), expected, words);
        self.refuses(&format!("ALTER SITE g OPTIONS (SET {members})"), expected, words);
    }
}

fn options(bed: &mut Bed) {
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
        bed.refuses(&format!("CREATE SITE g ENGINE quorum OPTIONS ({options})"), sqlstate, &[word]);
    }
    bed.refuses("CREATE TABLE t (id int PRIMARY KEY) WITH (replication = 'quorum')", "22023", &["requires 3 sites"]);
    bed.three();
    bed.settle();
    bed.refuses("ALTER SITE g OPTIONS (SET members 'm1, m2')", "22023", &["3 to 15"]);
    bed.refuses("ALTER SITE g OPTIONS (ADD failures '2')", "22023", &["2t + 1"]);
    bed.refuses_member("g", "22023", &["replica group"]);
}

fn absent(bed: &mut Bed) {
    bed.sites(4);
    bed.three();
    bed.settle();
    bed.members[3].way.break_now();
    bed.refuses_member("m4", "08006", &["m4"]);
    // Use a different address, so that the duplicate can only be detected in the database itself.
    let way = Forwarder::to(bed.host.address()).expect("forwarder should bind a port");
    let again = bed.host.create_site("again", &bed.members[1]);
    bed.run(&again.replace(&bed.members[1].way.address().to_string(), &way.address().to_string()));
    bed.refuses_member("again", "42P07", &["again", "another member"]);
}

fn adoption(bed: &mut Bed) {
    const TABLE: &str = "CREATE TABLE users (id int PRIMARY KEY, n int)";
    let adopt = format!("{TABLE} TABLESPACE g OPTIONS (table 'users')");
    let anew = format!("DROP TABLE IF EXISTS users; {TABLE}; INSERT INTO users VALUES (1, 1), (2, 2)");
    let trigger = bed.host.either(
        "CREATE TRIGGER stamp BEFORE INSERT ON users FOR EACH ROW SET NEW.n = 0",
        "CREATE TRIGGER stamp BEFORE UPDATE ON users FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger()",
    );
    for n in 1..=3 {
        bed.behind(
            n,
            &format!("{anew}; CREATE TABLE parents (id int PRIMARY KEY); INSERT INTO parents VALUES (1), (2)"),
        );
    }
    bed.three();
    bed.settle();
    for (change, expected, word) in [
        ("DROP TABLE users", "42804", "users"),
        ("ALTER TABLE users ADD COLUMN more int", "42804", "more"),
        ("UPDATE users SET n = 0 WHERE id = 2", "55000", "rows"),
        ("INSERT INTO users VALUES (3, 3)", "55000", "rows"),
        (trigger, "55000", "stamp"),
        ("ALTER TABLE users ADD CONSTRAINT kin FOREIGN KEY (n) REFERENCES parents (id)", "55000", "kin"),
    ] {
        bed.behind(3, change);
        let before = bed.behind(1, "SELECT * FROM users ORDER BY id");
        bed.refuses(&adopt, expected, &["m3", word]);
        assert_eq!(bed.behind(1, "SELECT * FROM users ORDER BY id"), before);
        bed.behind(3, &anew);
    }
    bed.run(&adopt);
    assert_eq!(bed.rows("SELECT sum(n) FROM users"), ["3"]);
    // A new member must already have the adopted table.
    bed.sites(4);
    bed.refuses("ALTER SITE g OPTIONS (SET members 'm1, m2, m4')", "42804", &["m4", "users"]);
}

fn unfit(bed: &mut Bed) {
    bed.three();
    bed.settle();
    let nowhere = Forwarder::to(bed.host.address()).expect("forwarder should bind a port");
    nowhere.break_now();
    let port = nowhere.address().port();
    match bed.host {
        Host::MariaDb(_) => {
            bed.sites(4);
            let follow = format!("CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {port}; START SLAVE");
            for (spoil, word, mend) in [
                ("SET GLOBAL read_only = ON", "read_only", "SET GLOBAL read_only = OFF"),
                (&follow, "STOP ", "STOP SLAVE; RESET SLAVE ALL"),
                (
                    "SET GLOBAL innodb_flush_log_at_trx_commit = 2",
                    "innodb_flush_log_at_trx_commit",
                    "SET GLOBAL innodb_flush_log_at_trx_commit = 1",
                ),
            ] {
                bed.host.ask_server(spoil);
                bed.refuses_member("m4", "55000", &[word]);
                bed.host.ask_server(mend);
            }
        }
        Host::PostgreSql(_) => {
            let careless = Host::PostgreSql(PostgreSql::start());
            bed.run(&careless.create_site("careless", &careless.member()));
            bed.refuses_member("careless", "55000", &["careless", "fsync"]);

            // Use a new database, because existing connections would keep the old setting.
            let frozen = bed.host.member();
            bed.host.ask_server(&format!("ALTER DATABASE {} SET default_transaction_read_only = on", frozen.database));
            bed.run(&bed.host.create_site("frozen", &frozen));
            bed.refuses_member("frozen", "55000", &["frozen", "read_only"]);

            bed.sites(4);
            let source = format!("CONNECTION 'host=127.0.0.1 port={port}' PUBLICATION feed WITH (connect = false)");
            bed.behind(4, &format!("CREATE SUBSCRIPTION feed {source}"));
            bed.behind(4, "ALTER SUBSCRIPTION feed ENABLE");
            bed.refuses_member("m4", "55000", &["m4", "SUBSCRIPTION"]);
            bed.behind(4, "ALTER SUBSCRIPTION feed DISABLE; ALTER SUBSCRIPTION feed SET (slot_name = NONE)");
            bed.behind(4, "DROP SUBSCRIPTION feed");
        }
    }
    bed.group("h", "members 'm1, m2, m4'");
}
