//! Sends one matrix of values through every path that reads text. The expected output comes from PostgreSQL 15.

use crate::services::kafka;
use atoll_e2e::http::request;
use atoll_e2e::server::{Server, atoll_command};
use atoll_e2e::sql_helpers::{connect, rows, run};
use serde_json::json;

/// A type, an input, and the output with the default settings.
const VALUES: [(&str, &str, &str); 16] = [
    ("timestamptz", "2020-01-01 00:00 MSK", "2019-12-31 21:00:00+00"),
    ("timestamptz", "2020-01-01T00:00:00.25+05:30", "2019-12-31 18:30:00.25+00"),
    ("timestamp", "19990108T040506", "1999-01-08 04:05:06"),
    ("date", "J2451187", "1999-01-08"),
    ("date", "-infinity", "-infinity"),
    ("time", "allballs", "00:00:00"),
    ("interval", "1h30m", "01:30:00"),
    ("interval", "P0001-02-03T04:05:06", "1 year 2 mons 3 days 04:05:06"),
    ("numeric", "1.50e1", "15.0"),
    ("numeric(5,2)", "1.005e 1", "10.05"),
    ("float8", "1e23", "9.999999999999999e+22"),
    ("float4", "0x1.8p1", "3"),
    ("inet", "1.2/23", "1.2.0.0/23"),
    ("jsonb", r#"{"bb":1e2,"a":"\u0041"}"#, r#"{"a": "A", "bb": 100}"#),
    ("text[]", r#"[0:0][2]={{ a b ,"NULL"}}"#, r#"[0:0][1:2]={{"a b","NULL"}}"#),
    ("timestamptz[]", "{2012-01-01 MSK,NULL}", r#"{"2011-12-31 20:00:00+00",NULL}"#),
];

#[test]
fn every_path_reads_the_same_values() -> Result<(), Box<dyn std::error::Error>> {
    let (broker, atoll, mut reader) = kafka::start(1);
    let mut fields = vec![("timestamptz", "today"), ("timestamptz", "01/02/2003 12:00")];
    fields.extend(VALUES.map(|(ty, input, _)| (ty, input)));
    let list = |item: fn(usize, &str, &str) -> String| {
        fields.iter().zip(1..).map(|((ty, input), n)| item(n, ty, input)).collect::<Vec<_>>().join(",")
    };
    let names = list(|n, _, _| format!("c{n}"));
    let columns = list(|n, ty, _| format!("c{n} {ty}"));
    let tables = ["literals", "parameters", "copied", "posted", "loaded"];
    for table in tables {
        run(&mut reader, &format!("CREATE TABLE {table} ({columns})"));
    }
    run(&mut reader, &format!("CREATE TOPIC events ({columns}) TABLESPACE bus"));
    let database = rows(&mut reader, "SELECT current_database()").concat();
    run(&mut reader, &format!("ALTER DATABASE {database} SET TimeZone = 'Asia/Tokyo'"));
    run(&mut reader, &format!("ALTER DATABASE {database} SET DateStyle = 'ISO, DMY'"));
    let start = rows(&mut reader, "SELECT now()").concat();

    let mut writer = connect(&atoll);
    run(&mut writer, &format!("INSERT INTO literals VALUES ({})", list(|_, _, input| format!("'{input}'"))));
    let insert = |table: &str| format!("INSERT INTO {table} VALUES ({})", list(|n, _, _| format!("${n}")));
    writer.execute(&insert("parameters"), &fields.iter().map(|field| Some(field.1)).collect::<Vec<_>>())?;

    let csv = format!("{names}\n{}\n", list(|_, _, input| format!("\"{}\"", input.replace('"', "\"\""))));
    writer.copy_in("COPY copied FROM STDIN (FORMAT csv, HEADER)", csv.as_bytes())?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("values.csv");
    std::fs::write(&file, csv)?;
    let output = atoll_command()?.args(["load", "--url", &atoll.url(), "loaded"]).arg(&file).output()?;
    assert!(output.status.success(), "{output:?}");

    let body = json!({ "query": insert("posted"), "params": fields.iter().map(|field| field.1).collect::<Vec<_>>() });
    let head = ["POST /query", "Content-Type: application/json"];
    let response = request(atoll.http_address(), &head, body.to_string().as_bytes())?;
    assert!(response.status < 300, "{}", response.text());

    let field = |ty: &str, input: &str| if ty == "jsonb" { input.to_owned() } else { json!(input).to_string() };
    let record: Vec<_> =
        fields.iter().zip(1..).map(|((ty, input), n)| format!("\"c{n}\":{}", field(ty, input))).collect();
    kafka::send(&kafka::producer(&broker, ("acks", "all")), [format!("{{{}}}", record.join(","))]);

    // A record belongs to no session, so the default settings apply to it.
    let sessions = tables.map(|table| (table, "Asia/Tokyo", "2003-02-01 03:00:00+00"));
    for (table, zone, local) in sessions.into_iter().chain([("events", "UTC", "2003-01-02 12:00:00+00")]) {
        let today = format!("date_trunc('day', timestamptz '{start}', '{zone}'), date_trunc('day', now(), '{zone}')");
        let query = format!("SELECT c1 IN ({today}), {} FROM {table}", names.trim_start_matches("c1,"));
        assert_eq!(
            rows(&mut reader, &query),
            [format!("t,{local},{}", VALUES.map(|value| value.2).join(","))],
            "{table}"
        );
    }
    Ok(())
}
