//! Tests for parameters passed through EXECUTE, the extended protocol and HTTP. No value may crash the server or be
//! altered.

use atoll_e2e::http::request;
use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};
use atoll_e2e::wire::{Client, Error, Reply};
use serde_json::{Value, json};

const NUMERIC: u32 = 1700;
const DATE: u32 = 1082;
const TIMESTAMP: u32 = 1114;

/// A parameter's type name and OID, and its value in text and in binary format.
type EdgeCase = (&'static str, u32, &'static str, Vec<u8>);

/// Encodes a `numeric` in binary format. The digits are in base 10,000.
fn numeric(weight: i16, sign: i16, scale: i16, digits: &[i16]) -> Vec<u8> {
    [digits.len() as i16, weight, sign, scale].iter().chain(digits).flat_map(|n| n.to_be_bytes()).collect()
}

fn edge_cases() -> Vec<EdgeCase> {
    let float8 = |text, value: f64| ("float8", 701, text, value.to_be_bytes().to_vec());
    let float4 = |text, value: f32| ("float4", 700, text, value.to_be_bytes().to_vec());
    let nan_array = [[1, 0, 701, 1, 1, 8].map(i32::to_be_bytes).concat(), f64::NAN.to_be_bytes().to_vec()].concat();
    vec![
        float8("NaN", f64::NAN),
        float8("Infinity", f64::INFINITY),
        float8("-0", -0.0),
        float8("-1.7976931348623157e308", f64::MIN),
        float8("5e-324", f64::from_bits(1)),
        float4("NaN", f32::NAN),
        float4("-Infinity", f32::NEG_INFINITY),
        ("float8[]", 1022, "{NaN}", nan_array),
        ("int2", 21, "-32768", i16::MIN.to_be_bytes().to_vec()),
        ("int4", 23, "2147483647", i32::MAX.to_be_bytes().to_vec()),
        ("int8", 20, "-9223372036854775808", i64::MIN.to_be_bytes().to_vec()),
        ("numeric", NUMERIC, "NaN", numeric(0, -0x4000, 0, &[])),
        ("numeric", NUMERIC, "-9e37", numeric(9, 0x4000, 0, &[90])),
        ("numeric", NUMERIC, "1e-38", numeric(-10, 0, 38, &[100])),
        ("bool", 16, "t", vec![1]),
        ("text", 25, "", vec![]),
        ("text", 25, "NaN", b"NaN".to_vec()),
        ("bytea", 17, "\\x00", vec![0]),
        ("date", DATE, "infinity", i32::MAX.to_be_bytes().to_vec()),
        ("date", DATE, "0001-01-01", (-730_119_i32).to_be_bytes().to_vec()),
        ("time", 1083, "24:00:00", 86_400_000_000_i64.to_be_bytes().to_vec()),
        ("timestamp", TIMESTAMP, "9999-12-31 23:59:59.999999", 252_455_615_999_999_999_i64.to_be_bytes().to_vec()),
        ("timestamptz", 1184, "-infinity", i64::MIN.to_be_bytes().to_vec()),
        ("interval", 1186, "2147483647 mons", [0, 0, 0, i32::MAX].map(i32::to_be_bytes).concat()),
        ("jsonb", 3802, "1e1000", b"\x011e1000".to_vec()),
    ]
}

const COLUMNS: [(&str, &str); 13] = [
    ("int2", "1"),
    ("int8", "1"),
    ("numeric", "1"),
    ("numeric(38,18)", "1"),
    ("float4", "1"),
    ("float8", "1"),
    ("bool", "t"),
    ("text", "a"),
    ("date", "2024-06-01"),
    ("time(0)", "12:00"),
    ("timestamptz(3)", "2024-06-01"),
    ("jsonb", "1"),
    ("int4[]", "{1}"),
];

/// Runs a statement with PREPARE and EXECUTE, then with the extended protocol in text and in binary format.
fn run_with_each_protocol(
    client: &mut Client,
    sql: &str,
    (ty, oid, text, binary): &EdgeCase,
) -> [Result<Reply, Error>; 3] {
    let prepare_result = client.query(&format!("DEALLOCATE ALL; PREPARE p({ty}) AS {sql}"));
    [
        prepare_result.and_then(|_| client.query(&format!("EXECUTE p('{text}')"))),
        client.execute_typed(sql, &[*oid], false, &[Some(text.as_bytes())]),
        client.execute_typed(sql, &[*oid], true, &[Some(binary.as_slice())]),
    ]
}

#[track_caller]
fn assert_scalar(client: &mut Client, sql: &str, parameter: &EdgeCase, expected: &str) {
    for (protocol, reply) in run_with_each_protocol(client, sql, parameter).into_iter().enumerate() {
        let reply = reply.unwrap_or_else(|e| panic!("{sql}, protocol {protocol}: {e}"));
        assert_eq!(reply.scalar(), Some(expected), "{sql}, protocol {protocol}");
    }
}

fn send(atoll: &Atoll, line: &str, body: &Value) {
    let response =
        request(atoll.http_address(), &[line, "Content-Type: application/json"], body.to_string().as_bytes());
    let response = response.unwrap_or_else(|e| panic!("{line}: {e}"));
    assert!(response.status < 300, "{line}: {}", String::from_utf8_lossy(&response.body));
}

#[test]
fn no_parameter_value_breaks_connection() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "SET synchronous_commit = off");
    let mut statements = vec!["SELECT 1 = $1".to_owned()];
    for (table_index, (ty, value)) in COLUMNS.iter().enumerate() {
        run(&mut client, &format!("CREATE TABLE t{table_index} (id int PRIMARY KEY, c {ty})"));
        run(&mut client, &format!("INSERT INTO t{table_index} VALUES (1, '{value}')"));
        statements.push(format!("SELECT id FROM t{table_index} WHERE c <= $1"));
        statements.push(format!("UPDATE t{table_index} SET c = $1 WHERE id > 0"));
    }
    for edge_case in edge_cases() {
        for sql in &statements {
            for reply in run_with_each_protocol(&mut client, sql, &edge_case) {
                if let Err(Error::Io(e)) = reply {
                    panic!("{sql} with {} '{}': {e}\n{}", edge_case.0, edge_case.2, atoll.log_tail());
                }
            }
        }
    }
    let nan = ("float8", 701, "NaN", f64::NAN.to_be_bytes().to_vec());
    assert_scalar(&mut client, "SELECT 1 = $1", &nan, "f");
    assert_scalar(&mut client, "SELECT 1 < $1", &nan, "t");
}

#[test]
fn numeric_parameters_keep_their_digits() {
    const EXACT: &str = "0.123456789012345678";
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id serial PRIMARY KEY, n numeric(38,18))");
    run(&mut client, "CREATE TABLE keyed (n numeric(38,18) PRIMARY KEY, name text)");
    run(&mut client, &format!("INSERT INTO keyed VALUES ({EXACT}, 'exact'), (0.123456789, 'rounded')"));
    let exact = ("numeric", NUMERIC, EXACT, numeric(-1, 0, 18, &[1234, 5678, 9012, 3456, 7800]));
    for sql in [
        "INSERT INTO t (n) VALUES ($1) RETURNING n",
        "UPDATE t SET n = $1 WHERE id = 1 RETURNING n",
        "SELECT $1::numeric(38,18)",
        "SELECT $1::numeric",
    ] {
        assert_scalar(&mut client, sql, &exact, EXACT);
    }
    assert_scalar(&mut client, "SELECT name FROM keyed WHERE n = $1", &exact, "exact");
    assert_scalar(&mut client, "SELECT min(name) FROM keyed WHERE n >= $1 AND n <= $1", &exact, "exact");

    // Parameters whose type is inferred.
    run(&mut client, "CREATE ENDPOINT POST '/add' AS UPDATE t SET n = n + :amount WHERE id = 3");
    run(&mut client, "UPDATE t SET n = 0");
    client.execute("UPDATE t SET n = $1 WHERE id < 2", &[Some(EXACT)]).expect("UPDATE should succeed");
    send(&atoll, "POST /query", &json!({ "query": "UPDATE t SET n = n + $1 WHERE id = 2", "params": [EXACT] }));
    send(&atoll, "POST /add", &json!({ "amount": EXACT }));
    assert_eq!(rows(&mut client, "SELECT n FROM t"), [EXACT; 3]);
    run(&mut client, "PREPARE by_key AS SELECT name FROM keyed WHERE n = $1");
    assert_eq!(rows(&mut client, &format!("EXECUTE by_key({EXACT})")), ["exact"]);
}

#[test]
fn long_numeric_operands_do_not_overflow() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id bigint PRIMARY KEY, amount numeric(18,2), plain numeric)");
    run(&mut client, "INSERT INTO t VALUES (9000000000000000000, 90000000000.30, 900000)");
    run(&mut client, "CREATE TABLE fine (n numeric(38,30))");
    run(&mut client, "INSERT INTO fine VALUES (0.3333333333333333333333333333)");
    run(&mut client, "CREATE VIEW seen AS SELECT n FROM fine");
    let third = "0.3333333333333333333333333333";
    let above = "90000000000.30000000000000000000000001";
    for (sql, parameter, expected) in [
        ("SELECT count(*) FROM t WHERE id > $1 AND amount > $1 AND plain > $1", third, "1"),
        ("SELECT round(amount * $1, 2) FROM t", third, "30000000000.10"),
        ("SELECT round(plain * $1, 2) FROM t", third, "300000.00"),
        ("SELECT round(plain / $1, 2) FROM t", third, "2700000.00"),
        ("SELECT count(*) FROM t WHERE amount = $1", above, "0"),
        ("SELECT count(*) FROM t WHERE amount < $1", above, "1"),
        ("SELECT count(*) FROM seen WHERE n = $1", third, "1"),
        ("SELECT $1 = 0.3333333333333333333333333333", third, "t"),
        ("UPDATE t SET amount = amount + $1 RETURNING amount", third, "90000000000.63"),
    ] {
        let reply = client.execute_typed(sql, &[NUMERIC], false, &[Some(parameter.as_bytes())]);
        assert_eq!(reply.unwrap_or_else(|e| panic!("{sql}: {e}")).scalar(), Some(expected), "{sql}");
    }
}

#[test]
fn date_and_timestamp_parameters_use_the_session_zone() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "SET TIME ZONE 'Europe/Berlin'");
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, tz timestamptz, plain timestamp)");
    run(&mut client, "INSERT INTO t VALUES (1, '2024-06-01 00:30', '2024-05-31 23:30')");
    // 2024-06-01 in days and microseconds since 2000-01-01.
    let day = 8918_i32;
    let midnight = 8918 * 86_400_000_000_i64;
    for start in [
        ("date", DATE, "2024-06-01", day.to_be_bytes().to_vec()),
        ("timestamp", TIMESTAMP, "2024-06-01 00:00", midnight.to_be_bytes().to_vec()),
        ("timestamptz", 1184, "2024-06-01 00:00+02", (midnight - 7_200_000_000).to_be_bytes().to_vec()),
    ] {
        assert_scalar(&mut client, "SELECT count(*) FROM t WHERE tz >= $1", &start, "1");
        assert_scalar(&mut client, "SELECT count(*) FROM t WHERE id = 1 AND tz < $1", &start, "0");
        assert_scalar(&mut client, "SELECT count(*) FROM t WHERE plain >= $1", &start, "0");
    }
}

#[test]
fn null_parameters_take_the_type_of_their_alternatives() {
    let atoll = Atoll::start();
    let mut client = connect(&atoll);
    run(&mut client, "CREATE TABLE t (id int PRIMARY KEY, n int, d date)");
    run(&mut client, "INSERT INTO t VALUES (1, 5, '2024-06-01')");
    for sql in [
        "UPDATE t SET n = coalesce($1, n)",
        "UPDATE t SET d = coalesce($1, d) WHERE id = 1",
        "UPDATE t SET n = greatest(n, $1)",
        "UPDATE t SET n = least($1, 5)",
        "UPDATE t SET n = nullif(n, $1)",
        "UPDATE t SET n = coalesce(nullif($1, 0), n)",
        "UPDATE t SET n = CASE WHEN id > 1 THEN $1 ELSE n END",
        "INSERT INTO t (id) VALUES (1) ON CONFLICT (id) DO UPDATE SET n = coalesce($1, t.n)",
    ] {
        client.execute(sql, &[None]).unwrap_or_else(|e| panic!("{sql}: {e}"));
        run(&mut client, &format!("DEALLOCATE ALL; PREPARE p AS {sql}"));
        run(&mut client, "EXECUTE p(NULL)");
        assert_eq!(rows(&mut client, "SELECT n, d FROM t"), ["5,2024-06-01"], "{sql}");
    }
    // A driver that uses the binary format needs the inferred type.
    let six = 6_i32.to_be_bytes();
    client
        .execute_typed("UPDATE t SET n = coalesce($1, n)", &[], true, &[Some(six.as_slice())])
        .expect("UPDATE should succeed");
    run(
        &mut client,
        "CREATE ENDPOINT PATCH '/t/{id}' AS UPDATE t SET n = coalesce(:n, n), d = coalesce(:d, d) WHERE id = :id",
    );
    send(&atoll, "PATCH /t/1", &json!({ "d": "2025-01-02" }));
    assert_eq!(rows(&mut client, "SELECT n, d FROM t"), ["6,2025-01-02"]);
}
