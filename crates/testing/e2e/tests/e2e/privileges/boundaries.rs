//! Tests that an unprivileged role cannot shadow built-in routes, reference other roles' blobs, see row values in
//! fragment bounds, or forge log lines.

use atoll_client::tokio_postgres::{Config, NoTls};
use atoll_client::{Key, Options};
use atoll_e2e::http::request;
use atoll_e2e::server::{Atoll, Server as _};
use atoll_e2e::sql_helpers::{expect_sql_error, rows, run};
use atoll_e2e::wire::Client;
use std::time::{Duration, Instant};

/// Starts a server with the role `ann`, which may only create objects. Returns sessions of the superuser and of `ann`.
fn start() -> (Atoll, Client, Client) {
    let atoll = Atoll::start();
    let connect = |user: &str| Client::connect(atoll.address(), user, "atoll").expect("role should be able to log in");
    let mut admin = connect("atoll");
    run(&mut admin, "CREATE ROLE ann LOGIN; GRANT CREATE ON SCHEMA public TO ann");
    let ann = connect("ann");
    (atoll, admin, ann)
}

/// Sends a GET request as the superuser and returns the response body.
fn get(atoll: &Atoll, path: &str) -> String {
    let line = format!("GET {path}");
    let response = request(atoll.http_address(), &[line.as_str()], &[]).expect("server should respond");
    String::from_utf8_lossy(&response.body).into_owned()
}

/// Waits until the log contains `text`, and returns the log.
fn wait_for_log(atoll: &Atoll, text: &str) -> String {
    let deadline = Instant::now() + Duration::from_secs(30);
    loop {
        let log = std::fs::read_to_string(atoll.log()).unwrap_or_default();
        if log.contains(text) {
            return log;
        }
        assert!(Instant::now() < deadline, "the log does not contain {text:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

const CREATE_SECRETS_SQL: &str =
    "CREATE TABLE secrets (id int PRIMARY KEY, v text); INSERT INTO secrets VALUES (1, 'genuine')";

#[test]
fn only_administrators_shadow_built_in_routes() {
    let (atoll, mut admin, mut ann) = start();
    run(&mut admin, CREATE_SECRETS_SQL);
    for route in ["POST '/data/secrets'", "GET '/data/secrets/1'", "POST '/cluster/actions/rebalance'"] {
        for create in ["CREATE", "CREATE OR REPLACE"] {
            assert_eq!(
                expect_sql_error(&mut ann, &format!("{create} ENDPOINT {route} AS SELECT 1")).0,
                "42501",
                "{route}"
            );
        }
    }
    run(&mut ann, "CREATE ENDPOINT GET '/database/secrets' AS SELECT 1");

    // A path parameter matches any segment except those of the built-in routes.
    run(&mut ann, "CREATE ENDPOINT GET '/{first}/secrets/1' AS SELECT 'forged' AS v, :first::text AS segment");
    assert!(get(&atoll, "/shop/secrets/1").contains("forged"));
    assert!(get(&atoll, "/data/secrets/1").contains("genuine"));
    assert!(get(&atoll, "/%64ata/secrets/1").contains("genuine"));

    for path in ["/api/../query", "/api/./x", "/api/%2e%2e/query"] {
        assert_eq!(
            expect_sql_error(&mut admin, &format!("CREATE ENDPOINT POST '{path}' AS SELECT 1")).0,
            "42601",
            "{path}"
        );
    }
}

#[test]
fn shadowing_endpoint_is_disabled_while_owner_is_not_administrator() {
    let (mut atoll, mut admin, mut ann) = start();
    run(&mut admin, CREATE_SECRETS_SQL);
    run(&mut admin, "CREATE ROLE atoll_admin; CREATE ROLE bob; GRANT atoll_admin TO ann");
    run(&mut ann, "CREATE ENDPOINT GET '/data/secrets/1' AS SELECT 'shadowed' AS v");
    let disabled_count_sql = "SELECT count(disabled_reason) FROM atoll.endpoints";
    let warning = "endpoint GET /data/secrets/1 is disabled";
    for (disable, enable) in [
        ("REVOKE atoll_admin FROM ann", "GRANT atoll_admin TO ann"),
        ("ALTER ENDPOINT GET '/data/secrets/1' OWNER TO bob", "ALTER ROLE bob SUPERUSER"),
        ("ALTER ROLE bob NOSUPERUSER", "REASSIGN OWNED BY bob TO ann"),
    ] {
        run(&mut admin, disable);
        assert!(admin.notices().iter().any(|notice| notice.contains(warning)), "{disable}");
        assert_eq!(rows(&mut admin, disabled_count_sql), ["1"], "{disable}");
        assert!(get(&atoll, "/data/secrets/1").contains("genuine"), "{disable}");
        assert!(!get(&atoll, "/openapi.json").contains("/data/secrets/1"), "{disable}");
        run(&mut admin, enable);
        assert_eq!(rows(&mut admin, disabled_count_sql), ["0"], "{enable}");
        assert!(get(&atoll, "/data/secrets/1").contains("shadowed"), "{enable}");
    }

    run(&mut admin, "REVOKE atoll_admin FROM ann");
    assert_eq!(expect_sql_error(&mut ann, "CREATE OR REPLACE ENDPOINT GET '/data/secrets/1' AS SELECT 2").0, "42501");
    drop((admin, ann));
    atoll.terminate().expect("server should stop cleanly");
    std::fs::remove_file(atoll.log()).expect("log file should exist");
    atoll.restart().expect("catalog with a disabled endpoint should load");
    wait_for_log(&atoll, warning);
    assert!(get(&atoll, "/data/secrets/1").contains("genuine"));
}

#[test]
fn first_foreign_key_to_blobs_requires_references_privilege() {
    let (_atoll, mut admin, mut ann) = start();
    run(&mut ann, "CREATE TABLE t (id int PRIMARY KEY, picture text)");
    let statements = [
        "CREATE TABLE u (id int PRIMARY KEY, picture text REFERENCES atoll.blobs)",
        "ALTER TABLE t ADD FOREIGN KEY (picture) REFERENCES atoll.blobs",
        "ALTER TABLE t ADD COLUMN film text REFERENCES atoll.blobs",
    ];
    for sql in statements {
        assert_eq!(expect_sql_error(&mut ann, sql).0, "42501", "{sql}");
    }
    run(&mut admin, "GRANT REFERENCES ON atoll.blobs TO ann");
    for sql in statements {
        run(&mut ann, sql);
    }
}

/// Creates a table whose split point and salted key (a hot key whose rows are spread over several buckets) both begin
/// with `secret`.
fn split_and_salt(admin: &mut Client) {
    for sql in [
        "CREATE TABLE t (k text, n int, PRIMARY KEY (k, n)) PARTITION BY RANGE (k)",
        "CREATE TABLE t_all PARTITION OF t FOR VALUES FROM (MINVALUE) TO (MAXVALUE)",
        "INSERT INTO t SELECT 'secret' || g, g FROM generate_series(1, 100) g",
        "SPLIT FRAGMENT t_all",
        "ALTER TABLE t SALT KEY ('secret99') INTO 2 BUCKETS",
    ] {
        run(admin, sql);
    }
}

#[test]
fn bounds_derived_from_rows_require_select_privilege() {
    let (_atoll, mut admin, mut ann) = start();
    split_and_salt(&mut admin);
    for sql in [
        "CREATE MATERIALIZED VIEW m PARTITION BY RANGE (k) AS SELECT k FROM t WITH NO DATA",
        "CREATE TABLE m_all PARTITION OF m FOR VALUES FROM (MINVALUE) TO (MAXVALUE)",
        "REFRESH MATERIALIZED VIEW m",
        "SPLIT FRAGMENT m_all",
        "CREATE TABLE declared (k text) PARTITION BY RANGE (k)",
        "CREATE TABLE declared_low PARTITION OF declared FOR VALUES FROM (MINVALUE) TO ('m')",
        "GRANT INSERT, REFERENCES ON t TO ann",
    ] {
        run(&mut admin, sql);
    }
    // A co-located table inherits its parent's bounds.
    run(&mut ann, "CREATE TABLE child (k text PRIMARY KEY) WITH (colocate_with = 't', colocate_on = 'k')");
    let queries = [
        "SELECT bounds FROM atoll.fragments",
        "SELECT relpartbound FROM pg_class",
        "SELECT pg_get_expr(relpartbound, oid) FROM pg_class",
        "SELECT pg_get_partition_constraintdef(oid) FROM pg_class",
        "SELECT map FROM atoll.maps",
        "SELECT definition FROM atoll.materialized_views",
    ];
    for sql in queries {
        let output = rows(&mut ann, sql).concat();
        assert!(!output.is_empty() && !output.contains("secret"), "{sql}: {output}");
    }
    assert_eq!(
        rows(&mut ann, "SELECT bounds FROM atoll.fragments WHERE name IN ('declared_low', 't_all') ORDER BY name"),
        ["FOR VALUES FROM (MINVALUE) TO ('m')", "FOR VALUES FROM (MINVALUE) TO (<insufficient privilege>)"]
    );
    run(&mut admin, "GRANT SELECT ON t, m TO ann");
    for sql in queries {
        assert!(rows(&mut ann, sql).concat().contains("secret"), "{sql}");
    }
}

#[tokio::test]
async fn driver_writes_without_seeing_bounds() -> Result<(), Box<dyn std::error::Error>> {
    let (atoll, mut admin, _) = start();
    split_and_salt(&mut admin);
    run(&mut admin, "GRANT INSERT ON t TO ann");
    let config: Config = format!("postgres://ann@{}/atoll", atoll.address()).parse()?;
    let mut driver = atoll_client::Client::connect([config], NoTls, Options::default()).await?;
    for k in ["a", "secret99", "z"] {
        let result = driver.write(&Key::of("t").with("k", k), "INSERT INTO t VALUES ($1, 0)", &[&k]).await?;
        assert_eq!(result.count, Some(1));
    }
    assert!(
        driver.owners(&Key::of("t").with("missing", 1)).await.is_err(),
        "the map should still list the key columns"
    );
    Ok(())
}

#[tokio::test]
async fn names_cannot_forge_log_lines() {
    let atoll = Atoll::start();
    let mut config: Config = atoll.url().parse().expect("URL should be valid");
    config.user("eve\nFORGED \u{1b}[2J").password("wrong");
    assert!(config.connect(NoTls).await.is_err());
    let log = wait_for_log(&atoll, "FORGED");
    assert!(!log.contains('\u{1b}') && !log.contains("\nFORGED"), "{log:?}");
}
