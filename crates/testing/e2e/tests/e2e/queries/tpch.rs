//! Runs all 22 TPC-H queries at a small scale with the specification's validation parameters, and compares the results
//! with PostgreSQL's.
//!
//! The data is loaded with COPY. The queries have no LIMIT, so ties do not affect the results. Rows are compared
//! regardless of order, and numbers are compared numerically.

use atoll_e2e::compare::{ColumnKind, format_row, same_rows};
use atoll_e2e::distributed::DistributingCluster;
use atoll_e2e::server::{Atoll, PostgreSql, Server};
use atoll_e2e::wire::{Client, Reply};
use std::fmt::Write as _;
use tpchgen::distribution::Distributions;
use tpchgen::q_and_a::queries::query;
use tpchgen::text::TextPool;
use tpchgen::{csv, generators};

const SCALE: f64 = 0.01;

/// The size of the text from which comments are taken. Generating the standard 300 MB takes longer than the queries.
const TEXT_POOL_BYTES: i32 = 1 << 20;

/// The parameters of each query: `:1`, `:2`, ...
const PARAMETERS: [&[&str]; 22] = [
    &["90"],
    &["15", "BRASS", "EUROPE"],
    &["BUILDING", "1995-03-15"],
    &["1993-07-01"],
    &["ASIA", "1994-01-01"],
    &["1994-01-01", "0.06", "24"],
    &["FRANCE", "GERMANY"],
    &["BRAZIL", "AMERICA", "ECONOMY ANODIZED STEEL"],
    &["green"],
    &["1993-10-01"],
    &["GERMANY", "0.0001"],
    &["MAIL", "SHIP", "1994-01-01"],
    &["special", "requests"],
    &["1995-09-01"],
    &["1996-01-01"],
    &["Brand#45", "MEDIUM POLISHED", "49", "14", "23", "45", "19", "3", "36", "9"],
    &["Brand#23", "MED BOX"],
    // The specification's value of 300 selects no rows at this scale.
    &["250"],
    &["Brand#12", "Brand#23", "Brand#34", "1", "10", "20"],
    &["forest", "1994-01-01", "CANADA"],
    &["SAUDI ARABIA"],
    &["13", "31", "23", "29", "30", "18", "17"],
];

/// Each table's name, columns and placement over three sites.
const TABLES: [(&str, &str, &str); 8] = [
    ("region", "r_regionkey bigint PRIMARY KEY, r_name varchar(25), r_comment varchar(152)", REPLICATED),
    (
        "nation",
        "n_nationkey bigint PRIMARY KEY, n_name varchar(25), n_regionkey bigint, n_comment varchar(152)",
        REPLICATED,
    ),
    (
        "part",
        "p_partkey bigint PRIMARY KEY, p_name varchar(55), p_mfgr varchar(25), p_brand varchar(10), p_type varchar(25), p_size int, p_container varchar(10), p_retailprice numeric(15,2), p_comment varchar(23)",
        "PARTITION BY HASH (p_partkey) WITH (fragments = 3, sites = 's1, s2, s3')",
    ),
    (
        "supplier",
        "s_suppkey bigint PRIMARY KEY, s_name varchar(25), s_address varchar(40), s_nationkey bigint, s_phone varchar(15), s_acctbal numeric(15,2), s_comment varchar(101)",
        REPLICATED,
    ),
    (
        "partsupp",
        "ps_partkey bigint, ps_suppkey bigint, ps_availqty int, ps_supplycost numeric(15,2), ps_comment varchar(199), PRIMARY KEY (ps_partkey, ps_suppkey)",
        "WITH (colocate_with = 'part', colocate_on = 'ps_partkey')",
    ),
    (
        "customer",
        "c_custkey bigint PRIMARY KEY, c_name varchar(25), c_address varchar(40), c_nationkey bigint, c_phone varchar(15), c_acctbal numeric(15,2), c_mktsegment varchar(10), c_comment varchar(117)",
        "PARTITION BY HASH (c_custkey) WITH (fragments = 3, sites = 's1, s2, s3')",
    ),
    (
        "orders",
        "o_orderkey bigint PRIMARY KEY, o_custkey bigint, o_orderstatus varchar(1), o_totalprice numeric(15,2), o_orderdate date, o_orderpriority varchar(15), o_clerk varchar(15), o_shippriority int, o_comment varchar(79)",
        "PARTITION BY HASH (o_orderkey) WITH (fragments = 6, sites = 's1, s2, s3')",
    ),
    (
        "lineitem",
        "l_orderkey bigint, l_partkey bigint, l_suppkey bigint, l_linenumber int, l_quantity numeric(15,2), l_extendedprice numeric(15,2), l_discount numeric(15,2), l_tax numeric(15,2), l_returnflag varchar(1), l_linestatus varchar(1), l_shipdate date, l_commitdate date, l_receiptdate date, l_shipinstruct varchar(25), l_shipmode varchar(10), l_comment varchar(44), PRIMARY KEY (l_orderkey, l_linenumber)",
        "WITH (colocate_with = 'orders', colocate_on = 'l_orderkey')",
    ),
];

const REPLICATED: &str = "WITH (sites = 's1, s2, s3', replication = 'all')";

/// Returns the rows of a table as CSV.
fn rows(table: &str, pool: &TextPool) -> String {
    fn lines(rows: impl Iterator<Item = impl std::fmt::Display>) -> String {
        rows.fold(String::new(), |mut text, row| {
            let _ = writeln!(text, "{row}");
            text
        })
    }
    let words = Distributions::static_default();
    macro_rules! generate {
        ($generator:ident, $csv:ident $(, $argument:expr)*) => {{
            let generator = generators::$generator::new_with_distributions_and_text_pool($($argument,)* words, pool);
            lines(generator.iter().map(csv::$csv::new))
        }};
    }
    match table {
        "region" => generate!(RegionGenerator, RegionCsv),
        "nation" => generate!(NationGenerator, NationCsv),
        "part" => generate!(PartGenerator, PartCsv, SCALE, 1, 1),
        "supplier" => generate!(SupplierGenerator, SupplierCsv, SCALE, 1, 1),
        "partsupp" => {
            let generator = generators::PartSuppGenerator::new_with_text_pool(SCALE, 1, 1, pool);
            lines(generator.iter().map(csv::PartSuppCsv::new))
        }
        "customer" => generate!(CustomerGenerator, CustomerCsv, SCALE, 1, 1),
        "orders" => generate!(OrderGenerator, OrderCsv, SCALE, 1, 1),
        "lineitem" => generate!(LineItemGenerator, LineItemCsv, SCALE, 1, 1),
        other => unreachable!("{other} is not a TPC-H table"),
    }
}

fn load(server: &dyn Server, is_distributed: bool) -> Client {
    let mut client = server.connect().expect("should connect");
    if is_distributed {
        for n in 1..=3 {
            client.query(&format!("CREATE SITE s{n} ENGINE embedded")).expect("CREATE SITE should succeed");
        }
    }
    let pool = TextPool::new(TEXT_POOL_BYTES, Distributions::static_default());
    for (table, columns, layout) in TABLES {
        let create = format!("CREATE TABLE {table} ({columns}) {}", if is_distributed { layout } else { "" });
        client.query(&create).unwrap_or_else(|e| panic!("{create}: {e}"));
        let data = rows(table, &pool);
        let reply = client.copy_in(&format!("COPY {table} FROM STDIN WITH (FORMAT csv)"), data.as_bytes());
        let reply = reply.unwrap_or_else(|e| panic!("COPY {table}: {e}"));
        assert_eq!(reply.tag, format!("COPY {}", data.lines().count()), "{table}");
    }
    client
}

/// Returns the statements of a TPC-H query, each with a flag that is true for the statement that returns the query's
/// result.
fn statements(number: usize) -> Vec<(String, bool)> {
    let mut text = query(number as i32)
        .expect("query number should be between 1 and 22")
        .replace(" day (3)", " day")
        .replace("revenue:s", "revenue0");
    for (n, value) in PARAMETERS[number - 1].iter().enumerate().rev() {
        text = text.replace(&format!(":{}", n + 1), value);
    }
    text.split(';')
        .map(str::trim)
        .filter(|s| !s.is_empty())
        .map(|s| (s.to_string(), s.starts_with("select") || s.starts_with("with")))
        .collect()
}

fn run_query(client: &mut Client, number: usize, is_atoll: bool) -> Result<Reply, String> {
    let mut result = Err("no statement returned rows".to_string());
    for (sql, returns_rows) in statements(number) {
        if returns_rows && is_atoll {
            // The row executor would return the same rows, many times more slowly.
            let plan = client.query(&format!("EXPLAIN (INTERNAL) {sql}")).map_err(|e| e.to_string())?.rows;
            assert!(!plan.contains(&vec![Some("Row executor".to_owned())]), "query {number} is not fully lowered");
        }
        let reply = client.query(&sql).map_err(|e| e.to_string());
        match reply {
            Ok(reply) if returns_rows => result = Ok(reply),
            Ok(_) => {}
            Err(e) => return Err(e),
        }
    }
    result
}

fn compare(atoll: &dyn Server, is_distributed: bool) {
    let postgres = PostgreSql::start();
    let mut postgres_client = load(&postgres, false);
    let mut atoll_client = load(atoll, is_distributed);
    postgres_client.query("ANALYZE").expect("statistics");
    let mut mismatches = Vec::new();
    for number in 1..=22 {
        let expected = run_query(&mut postgres_client, number, false)
            .unwrap_or_else(|e| panic!("query {number} on PostgreSQL: {e}"));
        assert!(!expected.rows.is_empty(), "query {number} returns no rows and so tests nothing");
        let actual = match run_query(&mut atoll_client, number, true) {
            Ok(actual) => actual,
            Err(e) => {
                mismatches.push(format!("query {number}: {e}"));
                continue;
            }
        };
        let kinds: Vec<ColumnKind> = (expected.columns.iter().flatten())
            .map(|c| if ColumnKind::of(c.type_oid) == ColumnKind::Text { ColumnKind::Text } else { ColumnKind::Real })
            .collect();
        let format_rows = |reply: &Reply| reply.rows.iter().map(format_row).collect::<Vec<_>>();
        let a = format_rows(&expected);
        let b = format_rows(&actual);
        if !same_rows(&kinds, &a, &b, false) {
            let first = |rows: &[String]| rows.iter().take(3).cloned().collect::<Vec<_>>().join("\n  ");
            mismatches.push(format!(
                "query {number}: PostgreSQL returned {} rows and Atoll {}; the first rows are\n  {}\nand\n  {}",
                a.len(),
                b.len(),
                first(&a),
                first(&b)
            ));
        }
    }
    assert!(mismatches.is_empty(), "{} of 22 queries differ:\n{}", mismatches.len(), mismatches.join("\n"));
}

#[test]
fn one_site() {
    compare(&Atoll::start(), false);
}

#[test]
#[ignore = "long tier: `three_nodes` has the same placement"]
fn three_sites() {
    compare(&Atoll::start(), true);
}

#[test]
fn three_nodes() {
    let nodes = DistributingCluster::start_unreplicated(vec![]);
    compare(&nodes, true);
    assert!(nodes.started_tasks() >= 3 * 22, "too few queries were distributed");
    assert_eq!(nodes.fallbacks(), [""; 0]);
    nodes.wait_until_idle("the queries");
}
