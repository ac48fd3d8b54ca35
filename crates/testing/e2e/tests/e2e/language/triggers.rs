//! Tests triggers and policies under concurrency, on external sites and in a cluster.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::mariadb::MariaDb;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::Client;

const ROUNDS: usize = 10;

const ROUTINES: &str = "
    CREATE FUNCTION logged(value int) RETURNS int LANGUAGE sql AS $$ INSERT INTO log VALUES ('call'); SELECT value $$;
    CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO log VALUES (TG_NAME || ' ' || TG_OP);
        RETURN NEW;
    END $$;
    CREATE TRIGGER early BEFORE INSERT OR UPDATE ON counters FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE TRIGGER late AFTER INSERT OR UPDATE ON counters FOR EACH ROW EXECUTE FUNCTION audit();
    CREATE TRIGGER once BEFORE INSERT OR UPDATE ON counters EXECUTE FUNCTION audit()";

/// Updates one row from three sessions, so that statements have to start again.
fn check_effects_happen_once(servers: [&dyn Server; 3], options: &str) {
    let client = &mut connect(servers[0]);
    run(client, &format!("CREATE TABLE counters (id int PRIMARY KEY, n int) {options}"));
    run(client, &format!("CREATE TABLE log (entry text) {options}"));
    run(client, ROUTINES);
    client.copy_in("COPY counters FROM STDIN", b"1\t0\n2\t0\n").expect("COPY should succeed");
    let statements = [
        "UPDATE counters SET n = n + 1 WHERE id = 1",
        "UPDATE counters SET n = logged(n) + 1 WHERE id = 1",
        "UPDATE counters SET n = n + 1 WHERE id = 1 AND logged(n) >= 0",
    ];
    std::thread::scope(|scope| {
        for (mut client, statement) in servers.map(connect).into_iter().zip(statements) {
            scope.spawn(move || (0..ROUNDS).for_each(|_| run(&mut client, statement)));
        }
    });
    assert_eq!(rows(client, "SELECT n FROM counters ORDER BY id"), ["30", "0"]);
    assert_eq!(
        rows(client, "SELECT entry || ' ' || count(*) FROM log GROUP BY entry ORDER BY entry").join(", "),
        "call 20, early INSERT 2, early UPDATE 30, late INSERT 2, late UPDATE 30, once INSERT 1, once UPDATE 30"
    );
    // The function writes to the table while its scan has unread rows.
    run(client, "INSERT INTO log SELECT 'filler' FROM generate_series(1, 3000)");
    assert_eq!(rows(client, "SELECT count(CASE WHEN entry = 'call' THEN logged(1) ELSE 1 END) FROM log"), ["3115"]);
    run(client, "DROP TABLE counters, log");
    run(client, "DROP FUNCTION logged, audit");
}

fn check_policies(client: &mut Client, options: &str) {
    run(client, &format!("CREATE TABLE notes (id int PRIMARY KEY, tenant int, body text) {options}"));
    run(client, "INSERT INTO notes VALUES (1, 1, '1'), (2, 2, '2'), (3, 3, 'secret')");
    run(client, "CREATE ROLE app; GRANT ALL ON notes TO app; ALTER TABLE notes ENABLE ROW LEVEL SECURITY");
    run(client, "CREATE POLICY own ON notes USING (tenant = current_setting('app.tenant')::int)");
    run(client, "SET atoll.cache_ttl = '1min'; SET atoll.small_plans = off");
    assert_eq!(rows(client, "SELECT sum(id) FROM notes"), ["6"]);
    for tenant in ["1", "2"] {
        run(client, &format!("SET ROLE app; SET app.tenant = {tenant}"));
        assert_eq!(rows(client, "SELECT sum(id) FROM notes"), [tenant]);
        assert_eq!(rows(client, "SELECT id FROM notes WHERE body::int > 0"), [tenant]);
        assert!(rows(client, "SELECT body FROM notes WHERE id = 3").is_empty());
    }
    assert_eq!(client.copy_out("COPY notes TO STDOUT").expect("COPY should succeed"), b"2\t2\t2\n");
    assert_eq!(expect_sql_error(client, "COPY notes FROM STDIN").0, "0A000");
    run(client, "RESET ROLE; DROP TABLE notes");
    run(client, "DROP ROLE app");
}

#[test]
fn triggers_and_policies_hold_on_every_engine() {
    let atoll = Atoll::start();
    let postgres = PostgreSql::start();
    let mut mariadb = MariaDb::start(&[]).expect("MariaDB should start");
    let client = &mut connect(&atoll);
    let mariadb_url = mariadb.fresh_database().expect("should create a database");
    run(client, &format!("CREATE SITE pg ENGINE postgres OPTIONS (url '{}')", postgres.url()));
    run(client, &format!("CREATE SITE maria ENGINE mysql OPTIONS (url '{mariadb_url}')"));
    for site in ["main", "pg", "maria"] {
        let options = format!("WITH (sites = '{site}')");
        check_effects_happen_once([&atoll; 3].map(|server| server as &dyn Server), &options);
        check_policies(&mut connect(&atoll), &options);
    }
}

#[test]
fn triggers_fire_once_for_replicated_rows_in_a_cluster() {
    let cluster = Cluster::start(3);
    for options in ["WITH (replicas = 3)", "WITH (replicas = 3, replication = 'quorum')"] {
        check_effects_happen_once([cluster.node(1), cluster.node(2), cluster.node(3)], options);
    }
    check_policies(&mut connect(cluster.node(2)), "WITH (fragments = 3)");
}
