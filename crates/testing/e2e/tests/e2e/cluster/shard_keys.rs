//! Tests of the shard keys that Atoll chooses or advises, and of the related tables that it keeps together.

use super::TestResult;
use atoll_e2e::cluster::Cluster;
use atoll_e2e::sql_helpers::{await_query_result, connect, rows, run};
use std::io;

/// A small TPC-C with nine warehouses. Only the names of the columns relate its tables.
const TPCC: &str = "
    CREATE TABLE warehouse (w_id smallint PRIMARY KEY, w_ytd int DEFAULT 0);
    CREATE TABLE customer (c_id int, c_w_id smallint, c_balance int DEFAULT 0, PRIMARY KEY (c_w_id, c_id));
    CREATE TABLE history (h_c_id int, h_w_id smallint, h_amount int);
    CREATE INDEX ON history (h_w_id);
    CREATE TABLE stock (s_i_id int, s_w_id int, s_sold int DEFAULT 0, s_data text, PRIMARY KEY (s_w_id, s_i_id));
    CREATE TABLE item (i_id int PRIMARY KEY);
    INSERT INTO warehouse SELECT generate_series(1, 9);
    INSERT INTO item SELECT generate_series(1, 50);
    INSERT INTO customer SELECT c, w_id FROM generate_series(1, 10) c, warehouse;
    INSERT INTO history SELECT 1, w_id, 0 FROM warehouse;
    INSERT INTO stock SELECT i_id, w_id, 0, repeat(md5(i_id::text), 8) FROM item, warehouse";

const LAYOUTS: &str = "SELECT name, fragmentation, fragments FROM atoll.tables WHERE name !~ '^atoll' ORDER BY name";

/// Counts the bounds that not all four related tables have in one group.
const MISPLACED: &str = "
    SELECT count(*) FROM (
        SELECT FROM atoll.fragments WHERE table_name IN ('warehouse', 'customer', 'history', 'stock')
        GROUP BY bounds HAVING count(*) <> 4 OR count(DISTINCT sites) > 1) misplaced";

/// The money and the rows that the transactions have written.
const TOTALS: &str = "SELECT (SELECT sum(w_ytd) FROM warehouse), (SELECT sum(c_balance) FROM customer),
    (SELECT sum(h_amount) FROM history), (SELECT sum(s_sold) FROM stock)";

/// Returns the payments and new orders in turn. As in TPC-C, about 15 % and 10 % of them involve another warehouse.
fn transaction(number: usize) -> String {
    let turn = number / 2;
    let home = turn % 9 + 1;
    let other_if = |is_remote: bool| if is_remote { (home + turn % 8) % 9 + 1 } else { home };
    if number.is_multiple_of(2) {
        let customer = other_if(turn % 7 == 3);
        format!(
            "UPDATE warehouse SET w_ytd = w_ytd + 1 WHERE w_id = {home};
             UPDATE customer SET c_balance = c_balance - 1 WHERE c_w_id = {customer} AND c_id = 1;
             INSERT INTO history VALUES (1, {home}, 1)"
        )
    } else {
        let supplier = other_if(turn % 10 == 5);
        format!(
            "SELECT FROM item WHERE i_id IN (1, 2);
             UPDATE stock SET s_sold = s_sold + 1 WHERE s_w_id = {home} AND s_i_id = 1;
             UPDATE stock SET s_sold = s_sold + 1 WHERE s_w_id = {supplier} AND s_i_id = 2"
        )
    }
}

/// Returns the sum of a counter over all nodes.
fn total(cluster: &Cluster, name: &str) -> io::Result<u64> {
    let mut sum = 0;
    for id in 1..=cluster.size() {
        let (_, metrics) = cluster.node(id).get("/metrics")?;
        sum += metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<u64>().ok()).unwrap_or(0);
    }
    Ok(sum)
}

#[test]
fn warehouses_stay_in_one_group_through_spreading_splits_and_growth() -> TestResult {
    let mut cluster = Cluster::start(3);
    let client = &mut connect(cluster.node(2));
    run(client, TPCC);
    run(client, "ALTER CLUSTER SET max_concurrent_repairs = 4");
    // Only `stock` exceeds the threshold.
    run(client, "ALTER CLUSTER SET spread_threshold = '20kB'");
    let expected = [
        "customer,hash (c_w_id),12",
        "history,hash (h_w_id),12",
        "item,hash (i_id),1",
        "stock,hash (s_w_id),12",
        "warehouse,hash (w_id),12",
    ];
    await_query_result(client, LAYOUTS, &expected);
    assert_eq!(rows(client, MISPLACED), ["0"]);

    let commits = total(&cluster, "atoll_commits_total")?;
    let distributed = total(&cluster, "atoll_distributed_commits_total")?;
    (0..100).for_each(|number| run(client, &format!("BEGIN; {}; COMMIT", transaction(number))));
    assert!(total(&cluster, "atoll_commits_total")? - commits >= 100);
    let distributed = total(&cluster, "atoll_distributed_commits_total")? - distributed;
    assert!((1..=15).contains(&distributed), "{distributed} of 100 transactions have involved several groups");

    run(client, "SPLIT FRAGMENT customer_3");
    await_query_result(client, MISPLACED, &["0"]);
    cluster.add()?;
    run(client, "REBALANCE");
    assert_eq!(rows(client, "SELECT count(DISTINCT sites) FROM atoll.fragments WHERE table_name = 'stock'"), ["4"]);
    assert_eq!(rows(client, MISPLACED), ["0"]);
    assert_eq!(rows(client, TOTALS), ["50,-50,50,100"]);
    Ok(())
}

#[test]
fn sharded_cluster_shortens_keys_that_then_yield_to_ddl() {
    let cluster = Cluster::start_spread(3);
    let client = &mut connect(cluster.node(2));
    run(
        client,
        "CREATE TABLE a (tenant int, id int, pad text, PRIMARY KEY (tenant, id));
         CREATE TABLE b (LIKE a INCLUDING ALL);
         CREATE TABLE c (LIKE a INCLUDING ALL);
         CREATE TABLE fixed (LIKE a INCLUDING ALL) WITH (fragments = 3);
         INSERT INTO a SELECT g % 20, g, repeat(md5(g::text), 8) FROM generate_series(1, 200) g;
         INSERT INTO b SELECT tenant, id FROM a;
         INSERT INTO c TABLE b;
         INSERT INTO fixed TABLE a",
    );
    run(client, "ALTER CLUSTER SET spread_threshold = '20kB'");
    let fixed = "fixed,hash (tenant, id),3";
    await_query_result(client, LAYOUTS, &["a,hash (tenant),12", "b,hash (tenant),12", "c,hash (tenant),12", fixed]);

    run(client, "ALTER CLUSTER SET spread_threshold = off");
    run(client, "ALTER TABLE a DROP CONSTRAINT a_pkey, ADD PRIMARY KEY (tenant, id, pad)");
    run(client, "ALTER TABLE b DROP CONSTRAINT b_pkey, ADD PRIMARY KEY (id)");
    run(client, "ALTER TABLE c DROP COLUMN tenant");
    assert_eq!(rows(client, LAYOUTS)[..2], ["a,hash (tenant),12", "b,hash (id),12"]);
    for table in ["a", "b", "c"] {
        let sql = format!("SELECT sum(id), (SELECT count(*) FROM {table} WHERE id = 7) FROM {table}");
        assert_eq!(rows(client, &sql), ["20100,1"], "{table}");
    }
}

#[test]
fn split_by_size_leaves_related_tables_alone() {
    let cluster = Cluster::start_spread(3);
    let client = &mut connect(cluster.node(2));
    run(
        client,
        "CREATE TABLE a (tenant int, id int, pad text, PRIMARY KEY (tenant, id));
         CREATE TABLE b (LIKE a INCLUDING ALL);
         INSERT INTO a SELECT g % 20, g, repeat(md5(g::text), 8) FROM generate_series(1, 200) g;
         INSERT INTO b SELECT tenant, id FROM a",
    );
    run(client, "ALTER CLUSTER SET spread_threshold = '20kB'");
    await_query_result(client, LAYOUTS, &["a,hash (tenant),12", "b,hash (tenant),12"]);
    let grow = "INSERT INTO a SELECT g, 0, repeat(md5(g::text), 8) FROM generate_series(1001, 3400) g
        WHERE atoll.locate('a', g::text) = atoll.locate('a', '1')";
    run(client, grow);
    run(client, "ALTER CLUSTER SET split_threshold = '40kB'");
    await_query_result(client, "SELECT count(*) > 12 FROM atoll.fragments WHERE table_name = 'a'", &["t"]);
    let groups_of_new_rows = "SELECT count(DISTINCT sites) FROM atoll.fragments WHERE table_name = 'a'
        AND name IN (SELECT atoll.locate('a', tenant::text) FROM a WHERE id = 0)";
    assert_eq!(rows(client, groups_of_new_rows), ["1"]);
    assert_eq!(rows(client, "SELECT count(*) FROM atoll.fragments WHERE table_name = 'b'"), ["12"]);
}

#[test]
fn row_without_a_key_prefers_a_group_of_its_transaction() {
    let cluster = Cluster::start_spread(3);
    let client = &mut connect(cluster.node(2));
    run(client, "CREATE TABLE counter (n int) WITH (fragments = 1); CREATE TABLE log (n int)");
    run(client, "INSERT INTO counter VALUES (0)");
    (0..60).for_each(|_| run(client, "BEGIN; UPDATE counter SET n = n + 1; INSERT INTO log VALUES (1); COMMIT"));
    // One draw would put 20 rows there on average, and three put 42. The other groups keep a part.
    let beside_counter = "SELECT sum(rows) BETWEEN 31 AND 55 FROM atoll.fragments
        WHERE table_name = 'log' AND sites = (SELECT sites FROM atoll.fragments WHERE table_name = 'counter')";
    await_query_result(client, beside_counter, &["t"]);
}

#[test]
fn advice_follows_the_lookups_and_ends_with_its_commands() {
    let cluster = Cluster::start_spread(3);
    let client = &mut connect(cluster.node(2));
    run(
        client,
        r#"CREATE TABLE "Orders" (id int PRIMARY KEY, customer int, day date, unused int);
           CREATE TABLE lines (id int PRIMARY KEY, order_id int REFERENCES "Orders");
           CREATE INDEX by_customer ON "Orders" (customer);
           CREATE INDEX by_day ON "Orders" (day);
           CREATE INDEX by_unused ON "Orders" (unused);
           CREATE INDEX by_order ON lines (order_id);
           INSERT INTO "Orders" SELECT g, g, date '2027-01-01' + g, g FROM generate_series(1, 30) g;
           INSERT INTO lines SELECT g, g FROM generate_series(1, 30) g"#,
    );
    let commands = "SELECT command FROM atoll.layout_advice ORDER BY 1";
    assert!(rows(client, commands).is_empty());
    run(client, "SET enable_seqscan = off");
    for _ in 0..40 {
        run(client, r#"SELECT id FROM "Orders" WHERE customer = 7"#);
        run(client, r#"SELECT id FROM "Orders" WHERE day = '2027-01-08'"#);
        run(client, "SELECT id FROM lines WHERE order_id = 7");
    }
    let expected = [
        "ALTER INDEX by_customer SET (global = true)",
        r#"ALTER TABLE lines SET (colocate_with = '"Orders"', colocate_on = 'order_id')"#,
    ];
    await_query_result(client, commands, &expected);
    expected.iter().for_each(|command| run(client, command));
    assert!(rows(client, commands).is_empty());
    assert_eq!(rows(client, "SELECT fragmentation FROM atoll.tables WHERE name = 'lines'"), ["as Orders"]);
}
