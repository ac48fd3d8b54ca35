//! Transactions whose updates and deletes are much larger than their memory in the embedded store.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run, verify_findings};
use std::io;

#[test]
fn spilled_transaction_survives_errors_savepoints_and_a_crash() -> io::Result<()> {
    const TOTALS: &str = "SELECT count(*), sum(n), count(*) FILTER (WHERE code < 0) FROM t";
    let mut atoll = Atoll::start();
    atoll.kill();
    atoll.restart_with(vec![("ATOLL_CACHE_TRANSACTION", "128 KiB".to_owned())])?;
    let client = &mut connect(&atoll);
    for sql in [
        "CREATE TABLE t (id int PRIMARY KEY, code int UNIQUE, n int CHECK (n < 10), pad text)",
        "CREATE INDEX ON t (n)",
        "INSERT INTO t SELECT g, g, 0, repeat(md5(g::text), 8) FROM generate_series(1, 4000) g",
        "BEGIN",
        "UPDATE t SET n = 1, code = -code",
        "SAVEPOINT s",
        "DELETE FROM t WHERE id > 1000",
    ] {
        run(client, sql);
    }
    assert_eq!(expect_sql_error(client, "UPDATE t SET n = id / 100").0, "23514");
    run(client, "ROLLBACK TO s");
    assert_eq!(rows(client, TOTALS), ["4000,4000,4000"]);
    run(client, "DELETE FROM t WHERE id % 2 = 0");
    run(client, "INSERT INTO t SELECT g, g, 2 FROM generate_series(1, 1000) g ON CONFLICT (id) DO UPDATE SET n = 3");
    assert_eq!(rows(client, "SELECT id FROM t WHERE code IN (-3, 4, -4) ORDER BY id"), ["3", "4"]);
    run(client, "PREPARE TRANSACTION 'large'");

    atoll.kill();
    atoll.restart()?;
    let client = &mut connect(&atoll);
    assert_eq!(rows(client, TOTALS), ["4000,0,0"]);
    assert_eq!(expect_sql_error(client, "SELECT FROM t WHERE id = 4000 FOR UPDATE NOWAIT").0, "55P03");
    run(client, "COMMIT PREPARED 'large'");
    assert_eq!(rows(client, TOTALS), ["2500,4000,2000"]);
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), [""; 0]);
    Ok(())
}
