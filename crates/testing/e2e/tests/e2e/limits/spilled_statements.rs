//! Compares statements whose changes, results and trigger events spill with PostgreSQL.

use atoll_e2e::cluster::Cluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server as _};
use atoll_e2e::sql_helpers::{await_query_result, connect, expect_sql_error, rows, run, verify_findings};
use atoll_e2e::wire::Client;
use std::thread;

/// With this setting, each buffer has 1 MiB.
const LITTLE_MEMORY: (&str, &str) = ("ATOLL_LIMITS_MEMORY", "16 MiB");

/// The long key also makes the sets of keys spill.
const SETUP: &str = "
    CREATE TABLE t (id int, name text, u int UNIQUE, v int CHECK (v > -9), PRIMARY KEY (id, name));
    CREATE VIEW source AS SELECT g AS id, repeat(md5(g::text), 30) AS name FROM generate_series(1, 2400) g;
    INSERT INTO t SELECT id, name, id, id % 7 FROM source WHERE id <= 1600;
    CREATE TABLE log (position serial, entry text)";

const CONTENTS: &str = "
    SELECT (SELECT md5(string_agg(md5(t::text), '' ORDER BY id, name)) FROM t),
        (SELECT md5(string_agg(entry, ',' ORDER BY position)) FROM log)";

fn start() -> Atoll {
    let mut atoll = Atoll::start();
    atoll.restart_with(vec![(LITTLE_MEMORY.0, LITTLE_MEMORY.1.to_owned())]).expect("the server should restart");
    atoll
}

/// Returns the tag and the sorted rows, or the SQLSTATE.
fn outcome(client: &mut Client, sql: &str) -> (String, Vec<Vec<Option<String>>>) {
    match client.query(sql) {
        Ok(mut reply) => {
            reply.rows.sort();
            (reply.tag, reply.rows)
        }
        Err(error) => (error.sqlstate().unwrap_or_else(|| panic!("{sql}: {error}")).to_owned(), Vec::new()),
    }
}

/// Runs statements on both servers. Each must spill, and have the same result and the same effects.
fn compare(setup: &str, statements: &[&str]) {
    let postgres = PostgreSql::start();
    let atoll = start();
    let reference = &mut connect(&postgres);
    let client = &mut connect(&atoll);
    for sql in [SETUP, setup] {
        run(reference, sql);
        run(client, sql);
    }
    for sql in statements {
        let spilled = atoll.metric("atoll_query_spilled_bytes_total");
        let actual = outcome(client, sql);
        assert!(atoll.metric("atoll_query_spilled_bytes_total") > spilled, "{sql}: {}", actual.0);
        let expected = outcome(reference, sql);
        assert_eq!((&actual.0, actual.1.len()), (&expected.0, expected.1.len()), "{sql}");
        assert!(actual == expected, "{sql}");
        assert_eq!(rows(client, CONTENTS), rows(reference, CONTENTS), "{sql}");
    }
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), [""; 0]);
}

#[test]
fn updates_and_deletes_agree_with_postgresql() {
    compare(
        "CREATE VIEW small AS SELECT * FROM t WHERE v < 100 WITH CHECK OPTION",
        &[
            "UPDATE t SET u = u - 1 RETURNING *",
            "UPDATE t SET v = v + 1 FROM (VALUES (1), (2)) twice (n) WHERE n > 0 RETURNING name, v",
            "UPDATE t SET v = CASE WHEN id = 1600 THEN -9 ELSE v END",
            "UPDATE t SET u = CASE WHEN id = 1600 THEN -1 ELSE -id END",
            "UPDATE small SET v = CASE WHEN id = 1600 THEN 100 ELSE 0 END",
            "UPDATE t SET id = id + 5000 WHERE id < 6000",
            "SELECT * FROM t FOR UPDATE",
            "DELETE FROM t USING source WHERE t.id = source.id + 5100 RETURNING t.*",
        ],
    );
}

#[test]
fn upserts_and_merges_agree_with_postgresql() {
    compare(
        "CREATE UNIQUE INDEX ON t (upper(name))",
        &[
            "INSERT INTO t SELECT * FROM (SELECT * FROM source UNION ALL SELECT 1, repeat(md5('1'), 30)) s
             ON CONFLICT (id, name) DO UPDATE SET v = 1",
            "INSERT INTO t SELECT * FROM (SELECT * FROM source UNION ALL SELECT 9, repeat(md5('1601'), 30)) s
             ON CONFLICT (upper(name)) DO UPDATE SET v = 1",
            "INSERT INTO t SELECT * FROM source WHERE id <= 2000 ON CONFLICT (id, name) DO UPDATE SET v = t.v + 1
             RETURNING *",
            "MERGE INTO t USING (SELECT id FROM source UNION ALL SELECT 2000) s ON t.id = s.id
             WHEN MATCHED THEN UPDATE SET v = 0",
            "MERGE INTO t USING source s ON t.id = s.id WHEN MATCHED AND t.id % 3 = 0 THEN DELETE
             WHEN MATCHED THEN UPDATE SET v = 3 WHEN NOT MATCHED THEN INSERT VALUES (s.id, s.name, s.id, 4)",
            "WITH gone AS (DELETE FROM t RETURNING *) INSERT INTO t SELECT id, name, -id, v FROM gone",
        ],
    );
}

#[test]
fn triggers_agree_with_postgresql() {
    compare(
        "CREATE FUNCTION bump() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           NEW.v = NEW.v + 1; RETURN CASE WHEN NEW.id % 9 > 0 THEN NEW END; END $$;
         CREATE FUNCTION note_row() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           IF NEW.id % 100 = 0 THEN INSERT INTO log (entry) VALUES (TG_NAME || md5(OLD::text || NEW::text)); END IF;
           RETURN NULL; END $$;
         CREATE FUNCTION note_all() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
           INSERT INTO log (entry) SELECT md5(string_agg(md5(o::text || n::text), '' ORDER BY id))
           FROM o JOIN n USING (id); RETURN NULL; END $$;
         CREATE TRIGGER a BEFORE UPDATE ON t FOR EACH ROW EXECUTE FUNCTION bump();
         CREATE TRIGGER b AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION note_row();
         CREATE TRIGGER c AFTER UPDATE ON t REFERENCING OLD TABLE o NEW TABLE n EXECUTE FUNCTION note_all();
         CREATE CONSTRAINT TRIGGER d AFTER UPDATE ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_row();
         CREATE CONSTRAINT TRIGGER e AFTER UPDATE ON t INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note_row()",
        &["BEGIN; UPDATE t SET v = v * 2; SAVEPOINT s; SET CONSTRAINTS d IMMEDIATE; UPDATE t SET v = 0 WHERE id < 300;
           ROLLBACK TO s; SET CONSTRAINTS e IMMEDIATE; COMMIT"],
    );
}

#[test]
fn routines_and_new_tables_agree_with_postgresql() {
    compare(
        "CREATE MATERIALIZED VIEW kept AS SELECT *, name || name AS doubled FROM t WITH NO DATA;
         CREATE UNIQUE INDEX ON kept (id);
         CREATE FUNCTION bumped() RETURNS SETOF t LANGUAGE sql AS 'UPDATE t SET v = v + 1 RETURNING *';
         CREATE FUNCTION twice() RETURNS SETOF t LANGUAGE plpgsql
           AS $$ BEGIN RETURN QUERY SELECT * FROM bumped(); RETURN QUERY TABLE t; END $$;
         CREATE FUNCTION clear() RETURNS int LANGUAGE sql AS 'UPDATE t SET v = 0; SELECT 1'",
        &[
            "DO $$ DECLARE r record; total bigint = 0; BEGIN
               FOR r IN UPDATE t SET v = v + 1 RETURNING * LOOP total = total + r.v * r.id + length(r.name); END LOOP;
               INSERT INTO log (entry) VALUES (total); END $$",
            "SELECT * FROM twice()",
            "CREATE TABLE copied AS SELECT *, ARRAY[v, NULL], v * 0.5 AS half FROM t; TABLE copied",
            "SELECT * INTO selected FROM t; TABLE selected",
            "REFRESH MATERIALIZED VIEW kept; TABLE kept",
            // The later scans must not see the update.
            "SELECT t.*, (SELECT v FROM t own WHERE (own.id, own.name) = (t.id, t.name)) FROM t
             WHERE CASE WHEN id = 1 THEN clear() ELSE 1 END = 1",
            "REFRESH MATERIALIZED VIEW CONCURRENTLY kept; TABLE kept",
        ],
    );
}

#[test]
fn plain_cursors_agree_with_postgresql() {
    compare(
        "CREATE VIEW numbers AS SELECT g, lpad(g::text, 150) FROM generate_series(1, 34000) g",
        &[
            "BEGIN; DECLARE c CURSOR FOR SELECT id, v, generate_series(1, 20), left(name, 150) FROM t;
             UPDATE t SET v = 99 WHERE id > 1590; FETCH ALL c",
            // The last fetch begins with rows that were read before the update.
            "COMMIT; BEGIN; DECLARE c CURSOR FOR SELECT * FROM numbers; MOVE 10 IN c;
             UPDATE t SET v = 98 WHERE id = 1; FETCH 33000 FROM c",
            "COMMIT; BEGIN; DECLARE c SCROLL CURSOR FOR SELECT * FROM numbers; MOVE ALL IN c;
             FETCH BACKWARD 2000 FROM c",
            "COMMIT; BEGIN; DECLARE c CURSOR WITH HOLD FOR SELECT * FROM numbers; COMMIT; FETCH ABSOLUTE 33999 FROM c",
        ],
    );
}

#[test]
fn locking_cursors_agree_with_postgresql() {
    compare(
        "CREATE TABLE single AS SELECT 1 AS n",
        &[
            "BEGIN; DECLARE c CURSOR FOR SELECT * FROM t ORDER BY id FOR UPDATE; MOVE 1500 IN c;
             UPDATE t SET id = -id WHERE id % 3 = 0; SAVEPOINT s; DELETE FROM t; ROLLBACK TO s;
             UPDATE t SET v = 99 WHERE CURRENT OF c; FETCH ALL c",
            // Another statement makes a cursor over several tables read its remaining rows.
            "COMMIT; BEGIN; DECLARE c CURSOR FOR SELECT t.* FROM t, single FOR UPDATE OF t;
             DELETE FROM t WHERE id = 1; FETCH ALL c",
            "COMMIT; BEGIN; DECLARE c CURSOR FOR SELECT * FROM t FOR UPDATE; MOVE 10 IN c; COMMIT",
        ],
    );
}

#[test]
fn locking_loops_agree_with_postgresql() {
    compare(
        "CREATE TABLE seen (total bigint)",
        &[
            "DO $$ DECLARE r record; total bigint = 0; BEGIN
               FOR r IN SELECT id FROM t ORDER BY id FOR UPDATE LOOP
                 total = total + r.id;
                 IF r.id = 1 THEN
                   UPDATE t SET id = -id WHERE id > 100 AND id % 3 = 0;
                   BEGIN DELETE FROM t; RAISE 'undone'; EXCEPTION WHEN raise_exception THEN NULL; END;
                 END IF;
               END LOOP;
               INSERT INTO seen VALUES (total); END $$; TABLE seen",
            "DO $$ DECLARE c CURSOR FOR SELECT id FROM t ORDER BY id FOR UPDATE; BEGIN
               OPEN c; MOVE FORWARD 1599 IN c;
               UPDATE t SET id = id + 5000;
               BEGIN UPDATE t SET id = id + 10000; RAISE 'undone'; EXCEPTION WHEN raise_exception THEN NULL; END;
               UPDATE t SET v = 99 WHERE CURRENT OF c; END $$",
        ],
    );
}

#[test]
fn foreign_keys_agree_with_postgresql() {
    compare(
        "CREATE TABLE child (u int REFERENCES t (u) ON UPDATE CASCADE ON DELETE SET NULL, first int);
         CREATE INDEX ON child (u);
         INSERT INTO child SELECT u, u FROM t WHERE id % 5 < 2;
         ALTER TABLE t ADD next int REFERENCES t (u) ON UPDATE CASCADE;
         CREATE INDEX ON t (next)",
        &[
            "UPDATE t SET u = u - 1; TABLE child",
            "UPDATE t SET next = u + 1",
            "UPDATE t SET next = nullif(u + 1, 1600)",
            "DELETE FROM t WHERE id > 1",
            "DELETE FROM t WHERE id < 1600; TABLE child",
        ],
    );
}

#[test]
fn chunks_have_the_effect_of_a_single_write() {
    let atoll = start();
    let client = &mut connect(&atoll);
    run(
        client,
        "CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree ON DELETE CASCADE, shard int NOT NULL, pad text)
           PARTITION BY HASH (shard) WITH (fragments = 2);
         CREATE INDEX ON tree (up);
         CREATE TABLE leaf (id int PRIMARY KEY, tree int NOT NULL REFERENCES tree)
           WITH (colocate_with = 'tree', colocate_on = 'tree');
         INSERT INTO tree SELECT g, CASE WHEN g > 1000 THEN g - 1000 END, 0 FROM generate_series(1, 2000) g;
         MERGE INTO tree USING generate_series(1, 2000) g ON id = g WHEN MATCHED AND up IS NULL THEN DELETE
           WHEN MATCHED THEN UPDATE SET up = NULL, pad = repeat(md5(g::text), 50)",
    );
    assert_eq!(rows(client, "SELECT count(*) FROM tree"), ["1000"]);

    // The chunks block each other, but the cursor must not take its row for deleted.
    run(client, SETUP);
    run(client, "BEGIN; DECLARE c CURSOR FOR SELECT id FROM t WHERE id = 1 FOR UPDATE; FETCH c");
    run(client, "UPDATE t SET u = 1601 - u");
    assert_eq!(rows(client, "UPDATE t SET v = 9 WHERE CURRENT OF c RETURNING u"), ["1600"]);
}

/// The rows of `tree` form chains of 250, and the other tables are stored with them.
const CO_LOCATED: &str = "
    CREATE TABLE tree (id int PRIMARY KEY, up int REFERENCES tree ON DELETE CASCADE ON UPDATE CASCADE,
      shard int NOT NULL, pad text) PARTITION BY HASH (shard) WITH (fragments = 4);
    CREATE INDEX ON tree (up);
    CREATE TABLE twig (id int PRIMARY KEY, mentions int REFERENCES tree ON DELETE SET NULL ON UPDATE CASCADE,
      tree int NOT NULL REFERENCES tree ON DELETE CASCADE ON UPDATE CASCADE)
      WITH (colocate_with = 'tree', colocate_on = 'tree');
    CREATE INDEX ON twig (tree);
    CREATE INDEX ON twig (mentions);
    CREATE TABLE leaf (id int PRIMARY KEY, twig int NOT NULL REFERENCES twig ON DELETE CASCADE)
      WITH (colocate_with = 'twig', colocate_on = 'twig');
    CREATE INDEX ON leaf (twig);
    INSERT INTO tree SELECT g, CASE WHEN g > 8 THEN g - 8 END, g FROM generate_series(1, 2000) g;
    INSERT INTO twig SELECT id, up, id FROM tree;
    INSERT INTO leaf SELECT id, id FROM twig";

fn cascade_through_co_located_rows(client: &mut Client) {
    const COUNTS: &str = "
        SELECT concat_ws(' ', count(*), count(up), (SELECT count(*) FROM twig), (SELECT count(*) FROM leaf)) FROM tree";
    const JOINED: &str = "
        SELECT count(*) FROM tree JOIN twig ON twig.tree = tree.id JOIN leaf ON leaf.twig = twig.id
        WHERE twig.mentions IS NOT DISTINCT FROM tree.up";
    run(client, CO_LOCATED);
    // Even rows get another key, and most rows another fragment.
    run(client, "UPDATE tree SET id = id + 5000 * (1 - id % 2), shard = shard + 1, pad = repeat(md5(id::text), 50)");
    assert_eq!(rows(client, JOINED), ["2000"]);
    for table in ["tree", "twig", "leaf"] {
        assert_eq!(verify_findings(client, &format!("VERIFY TABLE {table}")), [""; 0]);
    }
    run(client, "DELETE FROM tree WHERE id = 1");
    assert_eq!(rows(client, COUNTS), ["1750 1743 1750 1750"]);
    // The rows of the first chunks are the ancestors of the others.
    run(
        client,
        "MERGE INTO tree USING (VALUES (1)) one ON true WHEN MATCHED AND id % 5000 <= 1000 THEN DELETE
           WHEN MATCHED THEN UPDATE SET up = CASE WHEN id % 2 = 0 THEN up END, pad = repeat(pad, 2)",
    );
    assert_eq!(rows(client, COUNTS), ["375 0 375 375"]);
    assert_eq!(rows(client, "SELECT count(*) FROM twig WHERE mentions IS NULL"), ["3"]);
}

#[test]
fn cascades_of_a_table_with_co_located_rows_wait_in_the_queue() {
    let atoll = start();
    cascade_through_co_located_rows(&mut connect(&atoll));
    assert!(atoll.metric("atoll_query_spilled_bytes_total") > 0.0);
}

#[test]
fn cascades_of_a_table_with_co_located_rows_work_in_a_cluster() {
    let cluster = Cluster::start_with(3, &|_| vec![(LITTLE_MEMORY.0, LITTLE_MEMORY.1.to_owned())]);
    cascade_through_co_located_rows(&mut connect(cluster.node(2)));
}

#[test]
fn queued_actions_find_co_located_rows_after_later_actions() {
    const TABLES: &str = "
        CREATE TABLE origin (id int PRIMARY KEY, code int UNIQUE, shard int UNIQUE);
        CREATE TABLE parent (id int PRIMARY KEY, code int, shard int NOT NULL, UNIQUE (id, code))
          PARTITION BY HASH (shard) WITH (fragments = 4);
        CREATE TABLE child (id int PRIMARY KEY, parent int NOT NULL REFERENCES parent ON DELETE CASCADE, code int,
          origin int REFERENCES origin ON DELETE CASCADE, UNIQUE (parent, id),
          FOREIGN KEY (parent, code) REFERENCES parent (id, code) ON UPDATE CASCADE ON DELETE CASCADE)
          WITH (colocate_with = 'parent', colocate_on = 'parent');
        CREATE TABLE sibling (id int PRIMARY KEY, parent int NOT NULL REFERENCES parent ON DELETE CASCADE, child int,
          FOREIGN KEY (parent, child) REFERENCES child (parent, id) ON DELETE SET NULL (child))
          WITH (colocate_with = 'parent', colocate_on = 'parent');
        ALTER TABLE parent ADD FOREIGN KEY (code) REFERENCES origin (code) ON UPDATE CASCADE ON DELETE CASCADE;
        ALTER TABLE parent ADD FOREIGN KEY (shard) REFERENCES origin (shard) ON UPDATE CASCADE ON DELETE CASCADE;
        INSERT INTO origin SELECT g, g, g FROM generate_series(1, 20) g;
        INSERT INTO parent SELECT id, id, id FROM origin;
        INSERT INTO child SELECT id, id, id, id FROM origin;
        INSERT INTO sibling SELECT id, id, id FROM origin";
    let atoll = Atoll::start();
    let client = &mut connect(&atoll);
    run(client, TABLES);
    // The second key moves the parents and their children, while the change of the first is in the queue.
    run(client, "UPDATE origin SET code = code + 100, shard = shard + 101");
    assert_eq!(rows(client, "SELECT count(*) FROM child WHERE code = id + 100"), ["20"]);
    // The siblings are updated after their parents have been deleted.
    run(client, "DELETE FROM origin WHERE id > 5");
    assert_eq!(rows(client, "SELECT count(*), count(child) FROM sibling"), ["5,5"]);
}

/// PostgreSQL rejects these updates, because it checks each row at once.
#[test]
fn unique_values_are_checked_against_the_final_rows() {
    let cluster = Cluster::start_with(3, &|_| vec![(LITTLE_MEMORY.0, LITTLE_MEMORY.1.to_owned())]);
    cluster.set_default_layout("spread");
    let client = &mut connect(cluster.node(2));
    run(client, SETUP);
    run(client, "UPDATE t SET u = 1601 - u");
    run(client, "UPDATE t SET id = id + 1, name = repeat(md5((id + 1)::text), 30)");
    assert_eq!(expect_sql_error(client, "UPDATE t SET u = greatest(1601 - u, 2)").0, "23505");
    assert_eq!(rows(client, "SELECT count(*) FROM t JOIN source USING (id, name) WHERE id + u = 1602"), ["1600"]);
    assert_eq!(verify_findings(client, "VERIFY TABLE t"), [""; 0]);
}

#[test]
fn exchange_of_referenced_values_must_fit_in_memory() {
    let atoll = Atoll::start();
    let admin = &mut connect(&atoll);
    run(admin, "CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE, pad text)");
    run(admin, "CREATE TABLE child (u int REFERENCES t (u))");
    run(admin, "INSERT INTO t SELECT g, g, repeat('x', 1900) FROM generate_series(1, 14000) g");
    run(admin, "CREATE ROLE loader LOGIN; GRANT ALL ON t TO loader");
    run(admin, "ALTER ROLE loader SET atoll.memory_limit = '40MB'");
    let client = &mut Client::connect(atoll.address(), "loader", atoll.database()).expect("the role should log in");
    await_query_result(client, "SHOW atoll.memory_limit", &["40MB"]);
    assert_eq!(expect_sql_error(client, "UPDATE t SET u = 14001 - u").0, "54000");
    assert_eq!(expect_sql_error(client, "UPDATE t SET u = greatest(14001 - u, 2)").0, "23505");
    assert_eq!(rows(client, "SELECT count(*) FROM t WHERE u = id"), ["14000"]);
}

#[test]
fn rows_that_change_during_a_statement_are_checked_again() {
    const WAITING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
    let atoll = start();
    let [mut large, mut small, mut observer] = [(); 3].map(|()| connect(&atoll));
    run(&mut small, &format!("{SETUP}; UPDATE t SET v = 0"));
    for (sql, tag, sum) in [
        ("UPDATE t SET v = v + 1 WHERE v < 500", "UPDATE 1599", "2699"),
        ("UPDATE t SET v = v + 1 FROM source WHERE t.id = source.id AND v < 1500", "UPDATE 1599", "5398"),
    ] {
        run(&mut small, "BEGIN; UPDATE t SET v = v + 100 WHERE id = 1500; UPDATE t SET v = v + 1000 WHERE id = 1501");
        thread::scope(|scope| {
            let update = scope.spawn(|| outcome(&mut large, sql).0);
            await_query_result(&mut observer, WAITING, &["1"]);
            run(&mut small, "COMMIT");
            assert_eq!(update.join().expect("the update should not panic"), tag);
        });
        assert_eq!(rows(&mut observer, "SELECT sum(v) FROM t"), [sum]);
    }
}

/// Each attempt of the statement is the first to match a row, which is gone by the time that it can be locked. A MERGE
/// inserts the source row of the last one.
#[test]
fn large_change_ends_although_rows_keep_coming_and_going() {
    const UPDATE: &str = "UPDATE t SET v = v + 1";
    const MERGE: &str = "MERGE INTO t USING (VALUES (1)) s (n) ON true WHEN MATCHED THEN UPDATE SET v = v + n";
    const SYNCHRONIZE: &str = "
        MERGE INTO t USING (SELECT generate_series(2, 10003)) s (n) ON id = n WHEN MATCHED THEN UPDATE SET v = 1
        WHEN NOT MATCHED THEN INSERT VALUES (n, nextval('numbers')) WHEN NOT MATCHED BY SOURCE THEN DELETE";
    let atoll = start();
    run(&mut connect(&atoll), "CREATE SEQUENCE numbers");
    for (key, sql, expected) in [
        ("", UPDATE, "UPDATE 10000"),
        ("PRIMARY KEY", UPDATE, "UPDATE 10000"),
        ("PRIMARY KEY", MERGE, "MERGE 10000"),
        ("PRIMARY KEY", SYNCHRONIZE, "MERGE 10003"),
    ] {
        let [mut large, mut first, mut second, mut observer] = [(); 4].map(|()| connect(&atoll));
        run(&mut first, &format!("DROP TABLE IF EXISTS t; CREATE TABLE t (id int {key}, v int)"));
        run(&mut first, "INSERT INTO t SELECT generate_series(1, 10001), 0");
        run(&mut first, "BEGIN; DELETE FROM t WHERE id = 10001");
        thread::scope(|scope| {
            let update = scope.spawn(|| outcome(&mut large, sql).0);
            for id in 10_002..10_005 {
                let pid = rows(&mut first, "SELECT pg_backend_pid()").concat();
                let blocked =
                    format!("SELECT count(*) FROM pg_stat_activity WHERE {pid} = ANY (pg_blocking_pids(pid))");
                await_query_result(&mut observer, &blocked, &["1"]);
                run(&mut second, &format!("INSERT INTO t VALUES ({id}, 0)"));
                run(&mut second, &format!("BEGIN; DELETE FROM t WHERE id = {id}"));
                run(&mut first, "COMMIT");
                std::mem::swap(&mut first, &mut second);
            }
            assert_eq!(update.join().expect("the update should not panic"), expected);
        });
        run(&mut first, "ROLLBACK");
    }
}

/// PostgreSQL 15 lacks `NOT MATCHED BY SOURCE`, so the expected rows are those of PostgreSQL 18.
#[test]
fn merge_splits_a_pair_that_no_longer_matches() {
    const MERGE: &str = "
        MERGE INTO t USING (VALUES (1), (2)) s (n) ON k = n WHEN MATCHED THEN UPDATE SET v = v + 1
        WHEN NOT MATCHED THEN INSERT VALUES (10 + n, n, 0) WHEN NOT MATCHED BY SOURCE THEN UPDATE SET v = v - 1";
    let atoll = Atoll::start();
    let [mut merger, mut writer, mut observer] = [(); 3].map(|()| connect(&atoll));
    run(&mut writer, "CREATE TABLE t (id int PRIMARY KEY, k int, v int)");
    run(&mut writer, "INSERT INTO t VALUES (1, 1, 0), (2, 2, 0), (3, 3, 0)");
    run(&mut writer, "BEGIN; UPDATE t SET k = CASE id WHEN 1 THEN 7 WHEN 2 THEN 2 ELSE 1 END, v = 50");
    thread::scope(|scope| {
        let merge = scope.spawn(|| outcome(&mut merger, MERGE).0);
        let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'";
        await_query_result(&mut observer, waiting, &["1"]);
        run(&mut writer, "COMMIT");
        assert_eq!(merge.join().expect("the MERGE should not panic"), "MERGE 4");
    });
    let contents = "SELECT concat_ws(' ', id, k, v) FROM t ORDER BY id";
    assert_eq!(rows(&mut observer, contents), ["1 7 49", "2 2 51", "3 1 49", "11 1 0"]);
}
