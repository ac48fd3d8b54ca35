//! Tests that values in binary format do not depend on the settings for text formats.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, run};
use atoll_e2e::wire::Client;
use bytes::BytesMut;
use fallible_iterator::FallibleIterator;
use postgres_protocol::IsNull;
use postgres_protocol::message::backend::Message;
use postgres_protocol::message::frontend;

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const TEXT: i16 = 0;
const BINARY: i16 = 1;

/// Runs a statement with binary parameters, and returns the fields of all rows. The portal is suspended after one row.
fn fields(client: &mut Client, sql: &str, parameters: &[Vec<u8>], formats: &[i16]) -> TestResult<Vec<Vec<u8>>> {
    let mut request = BytesMut::new();
    frontend::parse("", sql, [], &mut request)?;
    frontend::bind(
        "",
        "",
        [BINARY],
        parameters,
        |parameter, out| {
            out.extend_from_slice(parameter);
            Ok(IsNull::No)
        },
        formats.iter().copied(),
        &mut request,
    )
    .map_err(|_| "could not encode Bind")?;
    frontend::execute("", 1, &mut request)?;
    frontend::execute("", 0, &mut request)?;
    frontend::sync(&mut request);

    let mut values = Vec::new();
    for message in client.exchange(&request)? {
        assert!(!matches!(message, Message::ErrorResponse(_)), "{sql}");
        let Message::DataRow(row) = message else { continue };
        let mut ranges = row.ranges();
        while let Some(range) = ranges.next()? {
            values.push(row.buffer()[range.ok_or("unexpected NULL")?].to_vec());
        }
    }
    assert!(!values.is_empty(), "{sql}");
    Ok(values)
}

#[test]
fn binary_values_are_the_same_under_all_settings() -> TestResult {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(
        client,
        "CREATE TYPE sample AS (day date, at timestamptz, span interval, ratio float8);
         CREATE TABLE t (id int PRIMARY KEY, a tstzrange, b datemultirange, c sample, d sample[]);
         INSERT INTO t SELECT id, '[2030-11-03 06:30Z,)', '{[2030-01-02,2030-03-04)}', c, ARRAY[c]
         FROM generate_series(1, 2) id,
             (SELECT ROW('2030-11-03', '1900-11-03 06:30Z', '-1 day +2 hours', 1 / 3::float8)::sample AS c) s",
    );
    let point_read = "SELECT a, b, c, d FROM t WHERE id = 1";
    let stored = fields(client, point_read, &[], &[BINARY])?;

    for settings in [
        "SET datestyle = 'SQL, DMY'; SET timezone = 'Asia/Kolkata'",
        "SET datestyle = 'Postgres, YMD'; SET intervalstyle = sql_standard",
        "SET extra_float_digits = -3",
    ] {
        let unusual = &mut connect(&server);
        run(unusual, settings);
        for sql in [
            point_read,
            "SELECT * FROM t ORDER BY id",
            "UPDATE t SET a = a WHERE id = 1 RETURNING *",
            "SELECT array_fill((c).ratio, '{1}', '{0}'), array_fill((c).at, '{1}', '{0}'), (c).span FROM t",
        ] {
            let expected = fields(client, sql, &[], &[BINARY])?;
            assert_eq!(fields(unusual, sql, &[], &[BINARY])?, expected, "{settings}: {sql}");
        }

        let echo = "SELECT $1::tstzrange, $2::datemultirange, $3::sample, $4::sample[]";
        assert_eq!(fields(unusual, echo, &stored, &[BINARY])?, stored, "{settings}");

        // Text results and casts still follow the settings.
        let mixed = fields(unusual, "SELECT d, d, d::text FROM t WHERE id = 1", &[], &[BINARY, TEXT, BINARY])?;
        assert_eq!(mixed[0], stored[3], "{settings}");
        assert_eq!(mixed[1], mixed[2], "{settings}");
        assert_ne!(mixed[1], fields(client, "SELECT d FROM t WHERE id = 1", &[], &[TEXT])?[0], "{settings}");

        // The cursor's rows are printed before the settings change.
        run(unusual, &format!("DECLARE held CURSOR WITH HOLD FOR {point_read}"));
        run(unusual, "RESET ALL");
        assert_eq!(fields(unusual, "FETCH held", &[], &[BINARY])?, stored, "{settings}");
    }
    Ok(())
}
