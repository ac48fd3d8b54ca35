//! Tests Parquet, compression and files at a site, in COPY and `atoll load`.

use atoll_e2e::objects::Bucket;
use atoll_e2e::require;
use atoll_e2e::server::{Atoll, Server as _, atoll_command};
use atoll_e2e::sql_helpers::{connect, expect_sql_error, rows, run};
use atoll_e2e::wire::{Client, Error};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const DUCKDB: &[u8] = include_bytes!("../../../../../../tests/parquet/duckdb.parquet");
const PYARROW: &[u8] = include_bytes!("../../../../../../tests/parquet/pyarrow.parquet");
const ENCODINGS: &[u8] = include_bytes!("../../../../../../tests/parquet/encodings.parquet");
const PYARROW_TABLE: &str =
    "CREATE TABLE p (name text, id int, span interval, late timestamp, wide numeric, data bytea, pair real[])";
const PYARROW_ROWS: &str = r"VALUES (E'a\tb\\N', 1, '-90 s', '9999-12-31', -0.05, '\x00ff', '{0.5,1}'),
    ('', 2, NULL, NULL, NULL, '', '{2,NULL}'), (NULL, 200, '0', NULL, NULL, NULL, '{3,4}')";

fn sqlstate(error: Error) -> String {
    error.sqlstate().unwrap_or("connection lost").to_owned()
}

/// Returns the command tag, or the SQLSTATE of the error.
fn copy_in(client: &mut Client, sql: &str, data: &[u8]) -> String {
    client.copy_in(sql, data).map_or_else(sqlstate, |reply| reply.tag)
}

/// Returns the rows of a table as text, and deletes them.
fn take_rows(client: &mut Client, table: &str) -> Vec<String> {
    let taken = rows(client, &format!("SELECT r::text FROM {table} r ORDER BY id"));
    run(client, &format!("DELETE FROM {table}"));
    taken
}

/// Checks that a table has the rows of `values`, and empties it.
fn expect_rows(client: &mut Client, table: &str, values: &str) {
    let found = take_rows(client, table);
    run(client, &format!("INSERT INTO {table} {values}"));
    assert_eq!(found, take_rows(client, table));
}

/// Runs `atoll load`, and checks its success and its message.
fn expect_load(server: &Atoll, arguments: &[&str], succeeds: bool, expected: &str) {
    let mut command = atoll_command().expect("atoll binary should be built");
    let output = command.args(["load", "--url", &server.url()]).args(arguments).output().expect("should run");
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() == succeeds && message.contains(expected), "{arguments:?}: {message}");
}

#[test]
fn reads_files_of_duckdb_and_pyarrow() {
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(
        client,
        "SET timezone = 'Asia/Tokyo'; CREATE TABLE d (id bigint, big numeric, price numeric, span interval, key uuid,
             day date, instant timestamptz, tags text[], grid int[], doc jsonb)",
    );
    assert_eq!(copy_in(client, "COPY d FROM STDIN (FORMAT parquet)", DUCKDB), "COPY 2");
    let expected = r#"VALUES (1, 18446744073709551615, -1.50, '14 months 3 days 4.5 s',
        'a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11', '-infinity', '2024-02-29 10:00Z', ARRAY['a"b', NULL, 'NULL'],
        '{{1,2},{3,4}}', '{"a": [1, null], "m": {"k": "v"}}'); INSERT INTO d VALUES (2)"#;
    expect_rows(client, "d", expected);
    run(client, PYARROW_TABLE);
    assert_eq!(copy_in(client, "COPY p FROM STDIN (FORMAT parquet)", PYARROW), "COPY 3");
    expect_rows(client, "p", PYARROW_ROWS);
    run(client, "CREATE TABLE e (id int, name text, tags text[])");
    assert_eq!(copy_in(client, "COPY e FROM STDIN (FORMAT parquet)", ENCODINGS), "COPY 300");
    let expected = "SELECT i, CASE WHEN i % 7 > 0 THEN 'name ' || i END, array_fill(i::text, ARRAY[i % 3])
        FROM generate_series(0, 299) i";
    expect_rows(client, "e", expected);

    run(client, "CREATE TABLE few (id numeric(2)); CREATE TABLE other (id int, note text DEFAULT 'x')");
    for (sql, expected) in [
        ("COPY few FROM STDIN (FORMAT parquet)", "22P04"),
        ("COPY few (id) FROM STDIN (FORMAT parquet)", "22003"),
        ("COPY few (id) FROM STDIN (FORMAT parquet, ON_ERROR ignore)", "COPY 2"),
        ("COPY few (id) FROM STDIN (FORMAT parquet, HEADER)", "42601"),
        ("COPY other (id, note) FROM STDIN (FORMAT parquet)", "22P04"),
        ("COPY other (id) FROM STDIN (FORMAT parquet) WHERE id = 2", "COPY 1"),
    ] {
        assert_eq!(copy_in(client, sql, PYARROW), expected, "{sql}");
    }
    expect_rows(client, "other", "VALUES (2, 'x')");
}

#[test]
fn written_files_load_the_same_rows_unless_truncated() -> TestResult {
    let server = Atoll::start();
    let client = &mut connect(&server);
    let values = r#"VALUES (1, true, 'NaN', 1 / 3.0, 2.50, 'a', '\x00', '-infinity', '24:00', '2024-02-01 00:00Z',
        '1 year 2 days 3 ms', '{a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11,NULL}', '{"a": "\n"}', '{1.5,NULL}', '{sad}',
        '(1,2)'); INSERT INTO t (id) SELECT generate_series(2, 1100)"#;
    run(
        client,
        "SET datestyle = German; SET intervalstyle = iso_8601; CREATE TYPE mood AS ENUM ('sad');
         CREATE TABLE t (id smallint, a bool, b real, c numeric, d numeric(5,2), e char(3), f bytea, g date, h time,
             i timestamptz, j interval, k uuid[], l jsonb, m numeric[], n mood[], o point)",
    );
    run(client, &format!("INSERT INTO t {values}"));
    for (options, magic) in [
        ("FORMAT parquet", b'P'),
        ("FORMAT parquet, COMPRESSION gzip", b'P'),
        ("FORMAT csv, HEADER, COMPRESSION gzip", 0x1f),
        ("FORMAT binary, COMPRESSION zstd", 0x28),
    ] {
        let file = client.copy_out(&format!("COPY t TO STDOUT ({options})"))?;
        assert_eq!(file[0], magic, "{options}");
        let expected = take_rows(client, "t");
        let sql = format!("COPY t FROM STDIN ({options})");
        assert_eq!(copy_in(client, &sql, &file[..file.len() - 1]), "22P04", "{options}");
        assert_eq!(copy_in(client, &sql, &file), "COPY 1100", "{options}");
        assert_eq!(rows(client, "SELECT r::text FROM t r ORDER BY id"), expected, "{options}");
    }
    for (targets, expected) in [
        ("1e-21", "22003"),
        ("'NaN'::numeric(5,2)", "22003"),
        ("interval '-1 day'", "22015"),
        ("interval '1 microsecond'", "22015"),
        ("ARRAY[[1], [2]]", "0A000"),
        ("1 AS a, 2 AS a", "42701"),
    ] {
        let result = client.copy_out(&format!("COPY (SELECT {targets}) TO STDOUT (FORMAT parquet)"));
        assert_eq!(result.map_err(sqlstate), Err(expected.to_owned()), "{targets}");
    }
    Ok(())
}

#[test]
fn parquet_and_binary_files_mean_the_same_under_all_settings() -> TestResult {
    const UNUSUAL: &str = "SET datestyle = 'SQL, DMY'; SET intervalstyle = sql_standard; SET timezone = 'Asia/Kolkata';
        SET extra_float_digits = -3; SET bytea_output = escape; SET xmloption = document";
    let server = Atoll::start();
    let client = &mut connect(&server);
    let unusual = &mut connect(&server);
    run(unusual, UNUSUAL);
    run(
        client,
        "CREATE TYPE pair AS (day date, at timestamptz, span interval, ratio float8, data bytea);
         CREATE DOMAIN stay AS daterange;
         CREATE TABLE t (id int, a tstzrange, b datemultirange, c pair, d pair[], e stay[], f xml, g timestamptz[])",
    );
    let pair = r"ROW('2030-11-03', '2030-11-03 06:30Z', '-1 day +2 hours', 1 / 3::float8, '\x00ff')::pair";
    let values = format!(
        "VALUES (1, '[2030-11-03 06:30+00,)', '{{[2030-01-02,2030-03-04)}}', {pair}, ARRAY[{pair}],
            ARRAY['[2030-01-02,)'::stay], 'a<b/>', ARRAY['2030-11-03 06:30Z'::timestamptz])"
    );
    for (format, source) in [
        ("parquet", "t"),
        ("parquet", "(SELECT id, a, b, c, d, e, f, g FROM t ORDER BY random())"),
        ("parquet", "(UPDATE t SET id = 1 RETURNING *)"),
        ("binary", "t"),
    ] {
        run(client, &format!("INSERT INTO t {values}"));
        let export = format!("COPY {source} TO STDOUT (FORMAT {format})");
        let file = unusual.copy_out(&export)?;
        assert!(file == client.copy_out(&export)?, "{export}");
        run(client, "DELETE FROM t");
        // As in PostgreSQL, `xmloption` applies to the binary format.
        let loader = if format == "binary" { &mut *client } else { &mut *unusual };
        assert_eq!(copy_in(loader, &format!("COPY t FROM STDIN (FORMAT {format})"), &file), "COPY 1", "{export}");
        expect_rows(client, "t", &values);
    }

    // Expressions still follow the settings.
    let file = unusual.copy_out("COPY (SELECT 1 AS id, '03/11/2030'::date::text AS v) TO STDOUT (FORMAT parquet)")?;
    run(client, "CREATE TABLE texts (id int, v text)");
    assert_eq!(copy_in(client, "COPY texts FROM STDIN (FORMAT parquet)", &file), "COPY 1");
    expect_rows(client, "texts", "VALUES (1, '03/11/2030')");
    Ok(())
}

#[test]
fn loader_reads_parquet_and_zstd() -> TestResult {
    let server = Atoll::start();
    let directory = tempfile::tempdir()?;
    let client = &mut connect(&server);
    let file = directory.path().join("data").display().to_string();
    run(client, &format!("{PYARROW_TABLE}; CREATE TABLE few (id int CHECK (id <> 2))"));
    std::fs::write(&file, PYARROW)?;
    expect_load(&server, &["p", &file], true, "3 rows");
    expect_rows(client, "p", PYARROW_ROWS);
    expect_load(&server, &["few", &file], false, "--ignore-extra");
    expect_load(&server, &["few", &file, "--ignore-extra", "--max-errors", "1"], true, "row 2");
    std::fs::write(&file, client.copy_out("COPY few TO STDOUT (FORMAT csv, HEADER, COMPRESSION zstd)")?)?;
    expect_load(&server, &["few", &file], true, "2 rows");
    expect_rows(client, "few", "VALUES (1), (1), (200), (200)");
    std::fs::write(&file, &PYARROW[..100])?;
    expect_load(&server, &["p", &file], false, "truncated");

    // Some writers do not mark their strings.
    run(client, "CREATE EXTENSION citext; CREATE TABLE strings (id citext, b name, c text[], d citext[])");
    let query = "SELECT v AS id, v AS b, ARRAY[v] AS c, ARRAY[v] AS d FROM (VALUES ('x'::bytea)) source (v)";
    let unmarked = client.copy_out(&format!("COPY ({query}) TO STDOUT (FORMAT parquet)"))?;
    assert_eq!(copy_in(client, "COPY strings FROM STDIN (FORMAT parquet)", &unmarked), "COPY 1");
    std::fs::write(&file, unmarked)?;
    expect_load(&server, &["strings", &file], true, "1 row");
    expect_rows(client, "strings", "VALUES ('x', 'x', '{x}', '{x}'), ('x', 'x', '{x}', '{x}')");
    Ok(())
}

const SALES_TABLE: &str = "CREATE TABLE sales (year int DEFAULT 0, id int, city text, note text)";
const SALES_ROWS: &str = r#"VALUES (2024, 1, E'a/b "é"\t+=', 'x'), (NULL, 2, '', 'x'), (2025, 3, NULL, 'x')"#;
/// The folder of each row, and the query for its file.
const SALES_FILES: [(&str, &str); 3] = [
    ("year=2024/City=a%2Fb %22%C3%A9%22%09+%3D", "SELECT 1 AS id, 'x' AS note"),
    ("year=__HIVE_DEFAULT_PARTITION__/City=", "SELECT 2 AS id, 'x' AS note"),
    ("year=1/City=__HIVE_DEFAULT_PARTITION__", "SELECT 2025 AS year, 3 AS id, NULL::text AS city, 'x' AS note"),
];
/// Files that writers leave in a dataset.
const AUXILIARY_FILES: [&str; 3] = ["_SUCCESS", "year=1/City=/.0.crc", "_temporary/0/0.parquet"];

#[test]
fn loader_takes_columns_from_folders() -> TestResult {
    let server = Atoll::start();
    let client = &mut connect(&server);
    let directory = tempfile::tempdir()?;
    let root = format!("{}/note=above", directory.path().display());
    let write = |name: &str, content: &[u8]| {
        let path = std::path::Path::new(&root).join(name);
        std::fs::create_dir_all(path.with_file_name("")).and_then(|()| std::fs::write(&path, content))
    };
    run(client, SALES_TABLE);
    for (dataset, extension, options, flags) in [
        ("parquet", "parquet", "FORMAT parquet", &[][..]),
        ("csv", "csv", "FORMAT csv, HEADER", &[]),
        ("bare", "csv", "FORMAT csv", &["--no-header"]),
        ("json", "json", "FORMAT text", &[]),
    ] {
        for (folder, query) in SALES_FILES {
            let query = if dataset == "json" { format!("SELECT to_json(r) FROM ({query}) r") } else { query.into() };
            let content = client.copy_out(&format!("COPY ({query}) TO STDOUT ({options})"))?;
            write(&format!("{dataset}/{folder}/0.{extension}"), &content)?;
        }
        AUXILIARY_FILES.iter().try_for_each(|name| write(&format!("{dataset}/{name}"), b"other"))?;
        for pattern in ["", "/*/*/*", "/year=*"] {
            let name = format!("{root}/{dataset}{pattern}");
            expect_load(&server, &[["sales", &name].as_slice(), flags].concat(), true, "1 row");
            expect_rows(client, "sales", SALES_ROWS);
        }
    }

    write("other/year=7/batch=1/0.csv", b"id\n4\n")?;
    expect_load(&server, &["sales", &format!("{root}/other/year=7/batch=1/0.csv")], true, "not columns: \"batch\"");
    expect_rows(client, "sales", "VALUES (7, 4, NULL, NULL)");
    write("other/0.csv", b"id\n5\n")?;
    expect_load(&server, &["sales", &format!("{root}/other")], false, "\"year\" is neither in this file nor");
    write("other/_delta_log/0.json", b"{}")?;
    expect_load(&server, &["sales", &format!("{root}/other")], false, "transaction log");
    Ok(())
}

#[test]
fn copy_takes_columns_from_folders_at_a_site() -> TestResult {
    let bucket = require!(Bucket::start()?, "SeaweedFS");
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, &format!("CREATE SITE lake {}", bucket.definition()));
    run(client, SALES_TABLE);
    for (format, options) in [("parquet", ""), ("csv", "(HEADER)")] {
        let root = format!("site://lake/note=above/{format}");
        for (folder, query) in SALES_FILES {
            run(client, &format!("COPY ({query}) TO '{root}/{folder}/0.{format}' {options}"));
        }
        for name in AUXILIARY_FILES {
            run(client, &format!("COPY (SELECT 'other' AS other) TO '{root}/{name}'"));
        }
        for pattern in [String::new(), "/year=*/".to_owned(), format!("/*/*/*.{format}"), "/**".to_owned()] {
            run(client, &format!("COPY sales FROM '{root}{pattern}' {options}"));
            expect_rows(client, "sales", SALES_ROWS);
            expect_load(&server, &["sales", &format!("{root}{pattern}")], true, "3 rows");
            expect_rows(client, "sales", SALES_ROWS);
        }
    }

    run(client, "COPY sales (year) FROM 'site://lake/note=above/parquet/year=2024'");
    assert!(client.notices().concat().contains("partition key \"City\""), "{:?}", client.notices());
    expect_rows(client, "sales", "(year) VALUES (2024)");
    run(client, "COPY (SELECT 4 AS id, 'x' AS note) TO 'site://lake/note=above/parquet/0.parquet'");
    assert_eq!(expect_sql_error(client, "COPY sales FROM 'site://lake/note=above/parquet'").0, "22P04");
    Ok(())
}

#[test]
fn files_at_a_site_need_privileges_and_stay_under_its_prefix() -> TestResult {
    let bucket = require!(Bucket::start()?, "SeaweedFS");
    let server = Atoll::start();
    let client = &mut connect(&server);
    run(client, &format!("CREATE SITE lake {}", bucket.definition()));
    run(client, "CREATE TABLE t (id int); CREATE ROLE ann; GRANT ALL ON t TO ann");
    for (id, name) in ["a/1", "a/2", "a/b/3"].iter().enumerate() {
        run(client, &format!("COPY (SELECT {id} AS id) TO 'site://lake/{name}.parquet'"));
        run(client, &format!("COPY (SELECT {id} AS id) TO 'site://lake/{name}.csv.zst' (HEADER)"));
    }
    assert_eq!(expect_sql_error(client, "COPY (SELECT 1e30 AS id) TO 'site://lake/a/1.parquet'").0, "22003");
    run(client, "COPY t FROM 'site://lake/a/*.parquet'");
    expect_load(&server, &["t", "site://lake/a/*.csv.zst"], true, "2 rows");
    expect_rows(client, "t", "VALUES (0), (0), (1), (1)");

    for path in ["../x.csv", "/x.csv", "a/../../x.csv", "..\\x.csv", "0123456789abcdef0123456789abcdef", "*/../*"] {
        for direction in ["FROM", "TO"] {
            assert_eq!(expect_sql_error(client, &format!("COPY t {direction} 'site://lake/{path}'")).0, "42602");
        }
    }
    assert_eq!(expect_sql_error(client, "COPY t FROM 'site://lake/a/1'").0, "58P01");
    assert_eq!(expect_sql_error(client, "COPY t FROM 'site://pond/a/1.parquet'").0, "42704");
    run(client, "SET ROLE ann");
    assert_eq!(expect_sql_error(client, "COPY t FROM 'site://lake/a/1.parquet'").0, "42501");
    run(client, "RESET ROLE; GRANT pg_read_server_files TO ann");
    run(client, "SET ROLE ann; COPY t FROM 'site://lake/a/1.parquet'");
    assert_eq!(expect_sql_error(client, "COPY t TO 'site://lake/a/1.parquet'").0, "42501");
    Ok(())
}
