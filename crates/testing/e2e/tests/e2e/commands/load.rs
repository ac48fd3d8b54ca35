//! Tests `atoll load` against a real server with files in common real-world formats.
//!
//! Each file must either load the same rows as the clean file, or fail with a message that names the cause. An
//! interrupted load must report which rows are in the table.

use atoll_e2e::server::{Atoll, Server, atoll_command};
use std::io::{BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Output, Stdio};

const HEADER: &str = "id,name,v";
const ROWS: [&str; 3] = ["1,Zoë,1.5", "2,\"Smith, Jo\",", "3,€,-2"];

fn load_command(server: &Atoll) -> Command {
    let mut command = atoll_command().expect("atoll binary should be built");
    command.args(["load", "--url", &server.url()]);
    command
}

fn text(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// Runs `sql` on a new connection and returns its single value.
fn query_scalar(server: &Atoll, sql: &str) -> String {
    let mut client = server.connect().expect("should connect");
    let reply = client.query(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
    reply.scalar().unwrap_or_default().to_owned()
}

/// A variant of the test file: its description, content, file extension and extra flags.
type FileVariant = (&'static str, Vec<u8>, &'static str, &'static [&'static str]);

fn file_variants() -> Vec<FileVariant> {
    let clean = format!("{HEADER}\n{}\n", ROWS.join("\n"));
    let utf16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    // Preserve the comma inside the quoted value when replacing the delimiter.
    let delimited = |delimiter: &str| clean.replace("Smith, Jo", "Smith@ Jo").replace(',', delimiter).replace('@', ",");
    let trailing = |text: &str, delimiter: &str| text.replace('\n', &format!("{delimiter}\n"));
    let objects = "{\"id\": 1, \"name\": \"Zoë\", \"v\": 1.5},{\"id\": 2, \"name\": \"Smith, Jo\"},{\"id\": 3, \"name\": \"€\", \"v\": -2}";
    let headerless = delimited("|").replacen(&HEADER.replace(',', "|"), "", 1).trim_start().to_owned();
    vec![
        ("clean", clean.clone().into(), "csv", &[]),
        ("old Mac", clean.replace('\n', "\r").into(), "csv", &[]),
        ("Windows", clean.replace('\n', "\r\n").into(), "csv", &[]),
        ("mixed line ends", clean.replacen('\n', "\r\n", 2).into(), "csv", &[]),
        ("UTF-8 with a BOM", format!("\u{feff}{clean}").into(), "csv", &[]),
        ("UTF-16 LE", utf16(&format!("\u{feff}{}", delimited("\t")), u16::to_le_bytes), "txt", &[]),
        ("UTF-16 BE", utf16(&format!("\u{feff}{clean}"), u16::to_be_bytes), "csv", &[]),
        ("UTF-16 without a BOM", utf16(&clean, u16::to_le_bytes), "csv", &[]),
        ("semicolons", delimited(";").into(), "csv", &[]),
        ("tabs", delimited("\t").into(), "csv", &[]),
        ("sep= line", format!("sep=;\r\n{}", delimited(";")).into(), "csv", &[]),
        ("trailing delimiters", trailing(&clean, ",").into(), "csv", &[]),
        ("dbgen", trailing(&headerless, "|").into(), "tbl", &["--no-header", "-d", "|"]),
        ("blank lines", clean.replace('\n', "\n\n  \n").into(), "csv", &[]),
        ("empty rows of a spreadsheet", format!("{clean},,\n,,\n").into(), "csv", &[]),
        ("blanks between delimiters", format!("{clean} , ,\t\n").into(), "csv", &[]),
        ("array in one line", format!("[{objects}]").into(), "json", &[]),
        (
            "array over lines",
            format!("[\n  {}\n]\n", objects.replace("{", "{\n    ").replace("},", "\n  },\n  ")).into(),
            "json",
            &[],
        ),
        ("JSON lines", objects.replace("},", "}\n").into(), "json", &[]),
    ]
}

#[test]
fn every_file_variant_loads_same_rows() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE people (id int PRIMARY KEY, name text, v numeric)");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    for (variant, bytes, extension, flags) in file_variants() {
        let file = directory.path().join(format!("people.{extension}"));
        std::fs::write(&file, bytes).expect("should write the file");
        query_scalar(&server, "TRUNCATE people");
        let output = load_command(&server).arg("people").arg(&file).args(flags).output().expect("command should run");
        assert!(output.status.success(), "{variant}: {}", text(&output));
        let rows = query_scalar(
            &server,
            "SELECT string_agg(concat_ws('/', id, name, coalesce(v::text, '-')), ' ' ORDER BY id) FROM people",
        );
        assert_eq!(rows, "1/Zoë/1.5 2/Smith, Jo/- 3/€/-2", "{variant}");
    }
}

#[test]
fn unreadable_file_error_names_the_cause() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE people (id int PRIMARY KEY, name text, v numeric(10,2))");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    for (name, bytes, flags, cause) in [
        ("delimiter.csv", &b"id/name\n1/a\n"[..], &[][..], "--delimiter"),
        ("unnamed.csv", b"1;a;2\n", &["--no-header"], "--delimiter ';'"),
        ("latin.csv", b"id,name\n1,Zo\xeb\n", &[], "--encoding"),
        ("utf8.csv", b"id,name\n1,Zo\xc3\xab\n", &["--encoding", "windows-1252"], "without --encoding"),
        ("title.csv", b"Name,Sales\nid,name\n1,a\n", &["--ignore-extra"], "--skip-lines 1"),
        ("book.csv", b"PK\x03\x04\x14\0", &[], "Excel"),
        ("cut.json", b"[{\"id\": 1}, {\"id\": 2", &[], "truncated"),
        ("nan.csv", b"id,v\n1,NaN\n", &[], "NaN"),
    ] {
        let file = directory.path().join(name);
        std::fs::write(&file, bytes).expect("should write the file");
        let output = load_command(&server).arg("people").arg(&file).args(flags).output().expect("command should run");
        assert_eq!(output.status.code(), Some(1), "{name}: {}", text(&output));
        assert!(text(&output).contains(cause), "{name}: {}", text(&output));
    }
    // The rows before the point where `cut.json` is truncated were loaded.
    assert_eq!(query_scalar(&server, "SELECT string_agg(id::text, ' ') FROM people"), "1");
}

/// The expected result of `query_people` after a successful load.
const EXPECTED_PEOPLE: &str = "1/Zoë/1234.5 2/€/-";

fn query_people(server: &Atoll) -> String {
    query_scalar(
        server,
        "SELECT string_agg(concat_ws('/', id, name, coalesce(v::text, '-')), ' ' ORDER BY id) FROM people",
    )
}

/// Empties the table `people` and loads `content` into it. Returns whether the load succeeded, and its output.
fn reload(server: &Atoll, format: &str, content: &[u8], flags: &str) -> (bool, String) {
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let file = directory.path().join(format!("people.{format}"));
    std::fs::write(&file, content).expect("should write the file");
    query_scalar(server, "DELETE FROM people");
    let output = load_command(server)
        .arg("people")
        .arg(&file)
        .args(flags.split_whitespace())
        .output()
        .expect("command should run");
    (output.status.success(), text(&output))
}

#[test]
fn error_suggests_flag_that_loads_the_file() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE people (id int PRIMARY KEY, name text, v numeric)");
    let cases: [(&str, &[u8], &str); 12] = [
        ("csv", b"id,name,v\r\n1,Zo\xeb,1234.5\r\n2,\x80,\r\n", "--encoding windows-1252"),
        (
            "json",
            b"{\"id\":1,\"name\":\"Zo\xeb\",\"v\":1234.5}\n{\"id\":2,\"name\":\"\x80\"}",
            "--encoding windows-1252",
        ),
        ("csv", "id;name;v\n1;Zoë;1234,5\n2;€;\n".as_bytes(), "--decimal comma"),
        ("csv", "id;name;v\n1;Zoë;1.234,5\n2;€;\n".as_bytes(), "--thousands point"),
        ("csv", "id,name,v\n1,Zoë,\"1,234.5\"\n2,€,\n".as_bytes(), "--thousands comma"),
        ("json", r#"[{"id":1,"name":"Zoë","v":"1234,5"},{"id":2,"name":"€"}]"#.as_bytes(), "--decimal comma"),
        ("csv", "id,name,v\n1.000,Zoë,1234.5\n2.000,€,\n".as_bytes(), "--decimal point"),
        ("csv", "id, name, v\n1, \"Zoë\", 1234.5\n2, €, \n".as_bytes(), "--trim"),
        ("csv", ",id,name,note,v\n0,1,Zoë,\"a,b\",1234.5\n1,2,€,,\n".as_bytes(), "--ignore-extra"),
        ("json", r#"[{"id":1,"name":"Zoë","v":1234.5,"x":{}},{"id":2,"name":"€"}]"#.as_bytes(), "--ignore-extra"),
        ("csv", "Report,,\n,,\nid,name,v\n1,Zoë,1234.5\n2,€,\n".as_bytes(), "--skip-lines 2"),
        ("csv", "id,name,v\n1,Zoë,1234.5\n2,€,\"n/a\"\n".as_bytes(), "--null 'n/a'"),
    ];
    for (format, content, flags) in cases {
        let (succeeded, output) = reload(&server, format, content, "");
        assert!(!succeeded && output.contains(flags), "{flags}: {output}");
        let (succeeded, output) = reload(&server, format, content, &flags.replace('\'', ""));
        assert!(succeeded, "{flags}: {output}");
        assert_eq!(query_people(&server), EXPECTED_PEOPLE, "{flags}");
    }
}

#[test]
fn unambiguous_values_need_no_flag() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE people (id int PRIMARY KEY, name text, v numeric)");
    for (format, content) in [
        ("csv", "id,name,v\n1.0,Zoë,1234.5\n2.00,€,\n"),
        ("csv", "\"id\",\"name\",\"v\"\n\"1\",\"Zoë\",\"1234.5\"\n\"2\",\"€\",\"\"\n"),
        ("json", "{\"ID\":1.0,\"Name\":\"Zoë\",\"v\":1234.5}\n{\"id\":2e0,\"name\":\"€\",\"v\":\"\"}\n"),
    ] {
        let (succeeded, output) = reload(&server, format, content.as_bytes(), "");
        assert!(succeeded, "{content}: {output}");
        assert_eq!(query_people(&server), EXPECTED_PEOPLE, "{content}");
    }
    // Spaces in text may be significant, so they are preserved.
    let (succeeded, output) = reload(&server, "csv", b"id, name, v\n1, a, 2.5\n", "");
    assert!(succeeded && output.contains("--trim"), "{output}");
    assert_eq!(query_people(&server), "1/ a/2.5");
}

#[test]
fn reject_file_contains_unconverted_rows() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE people (id int PRIMARY KEY, name text, v numeric CHECK (v > 0))");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let file = directory.path().join("people.csv");
    std::fs::write(&file, "id;name;v\n1;a;-1\n2;b;2,5\n3;c;-3,5\n4;d;1.234\n5,5;e;5\n").expect("should write the file");
    let flags = ["--decimal", ",", "--max-errors", "4", "people"];
    let output = load_command(&server).args(flags).arg(&file).output().expect("command should run");
    assert!(output.status.success(), "{}", text(&output));
    assert_eq!(query_people(&server), "2/b/2.5");
    let rejects = std::fs::read_to_string(directory.path().join("people.csv.rej")).expect("reject file should exist");
    for (start, row) in
        [("2,23514,", "1;a;-1"), ("4,23514,", "3;c;-3,5"), ("5,22P02,", "4;d;1.234"), ("6,22P02,", "5,5;e;5")]
    {
        assert!(rejects.lines().any(|line| line.starts_with(start) && line.contains(row)), "{row}: {rejects}");
    }
}

/// A `numeric` of up to 38 declared digits holds neither NaN nor infinity, so rows with these values are rejected.
#[test]
fn rejects_rows_with_unrepresentable_numbers() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE m (id int PRIMARY KEY, v numeric(9), d float8)");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let file = directory.path().join("m.csv");
    std::fs::write(&file, "id,v,d\n1,1,NaN\n2,NaN,1\n3,3,3\n4,-Infinity,1\n5,5,Infinity\n")
        .expect("should write the file");
    let output =
        load_command(&server).args(["--max-errors", "2", "m"]).arg(&file).output().expect("command should run");
    assert!(output.status.success(), "{}", text(&output));
    assert_eq!(query_scalar(&server, "SELECT string_agg(id::text, ' ' ORDER BY id) FROM m"), "1 3 5");
    let rejects = std::fs::read_to_string(directory.path().join("m.csv.rej")).expect("reject file should exist");
    let rows: Vec<&str> = rejects.lines().skip(1).filter_map(|line| line.split(',').next()).collect();
    assert_eq!(rows, ["3", "5"], "{rejects}");
}

/// Starts a load that reads from stdin and commits every hundred rows.
fn start_streaming_load(server: &Atoll) -> Child {
    let mut command = load_command(server);
    command.args(["--batch-rows", "100", "--no-header", "--columns", "id,name", "people", "-"]);
    command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("command should start")
}

/// Sends SIGINT to a load that is waiting for input, and returns the load's remaining output. If `interrupt_count` is
/// 2, sends a second SIGINT. Otherwise closes the input after the first.
fn interrupt_load(server: &Atoll, interrupt_count: usize) -> String {
    query_scalar(server, "TRUNCATE people");
    let mut child = start_streaming_load(server);
    let mut input = child.stdin.take().expect("stdin should be piped");
    // Send more data than the loader samples to detect the format.
    let rows: String = (1..=20_005).map(|id| format!("{id},name\n")).collect();
    input.write_all(rows.as_bytes()).expect("should write to stdin");
    while query_scalar(server, "SELECT count(*) >= 100 FROM people") != "t" {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    let mut stderr = BufReader::new(child.stderr.take().expect("stderr should be piped"));
    let id = child.id().to_string();
    let interrupt = || assert!(Command::new("kill").args(["-INT", &id]).status().is_ok_and(|s| s.success()));
    interrupt();
    let mut line = String::new();
    while !line.contains("once more") {
        line.clear();
        assert!(stderr.read_line(&mut line).expect("text") > 0, "load should report that it is stopping");
    }
    if interrupt_count == 2 {
        interrupt();
    } else {
        drop(input);
    }
    let mut rest = String::new();
    stderr.read_to_string(&mut rest).expect("text");
    assert_eq!(child.wait().expect("load should exit").code(), Some(1), "{rest}");
    rest
}

#[test]
fn interrupted_load_reports_loaded_rows() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE people (id int PRIMARY KEY, name text)");
    for interrupt_count in [1, 2] {
        let stderr = interrupt_load(&server, interrupt_count);
        let number = |before: &str| {
            let after = stderr.split_once(before).unwrap_or_else(|| panic!("\"{before}\" is missing from {stderr}")).1;
            after
                .split(|c: char| !c.is_ascii_digit())
                .next()
                .unwrap_or_default()
                .parse::<u64>()
                .expect("should be a number")
        };
        let next = number("continue with --from-line ");
        assert_eq!(next, number("nothing from line "), "{stderr}");
        // The message lists any rows whose outcome is unknown. All other rows before that line are in the table.
        let missing = query_scalar(&server, &format!("SELECT {next} - 1 - count(*) FROM people"))
            .parse::<u64>()
            .expect("should be a number");
        assert_eq!(query_scalar(&server, &format!("SELECT count(*) FROM people WHERE id >= {next}")), "0", "{stderr}");
        assert!(missing == 0 || stderr.contains("may or may not be"), "{missing} missing: {stderr}");
        assert!(interrupt_count == 2 || missing == 0, "{stderr}");
    }
}

#[test]
fn loads_directory_with_files_named_after_tables() {
    let server = Atoll::start();
    query_scalar(
        &server,
        "CREATE TABLE zones (id int PRIMARY KEY); CREATE TABLE areas (id int PRIMARY KEY, zone int REFERENCES zones)",
    );
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let write =
        |name: &str, text: &str| std::fs::write(directory.path().join(name), text).expect("should write the file");
    write("areas.csv", "id,zone\n1,7\n");
    write("Zones.1.csv", "id\n7\n");
    write("zones.2.json", "{\"id\": 8}\n");
    write("zones.2.json.rej", "nonsense");
    let run = || load_command(&server).arg("--dir").arg(directory.path()).output().expect("command should run");
    write("notes.csv", "id\n1\n");
    let output = run();
    assert!(!output.status.success() && text(&output).contains("table notes does not exist"), "{}", text(&output));
    assert_eq!(query_scalar(&server, "SELECT count(*) FROM zones"), "0");
    std::fs::remove_file(directory.path().join("notes.csv")).expect("should remove the file");
    let output = run();
    assert!(output.status.success(), "{}", text(&output));
    assert_eq!(query_scalar(&server, "SELECT count(*) || '/' || (SELECT count(*) FROM areas) FROM zones"), "2/1");
}

#[test]
fn warns_about_ambiguous_dates_unless_order_is_given() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE births (id int PRIMARY KEY, born date)");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let cases: [(&str, &str, &[&str], &str, bool); 6] = [
        ("csv", "id;born\n1;02.01.2001\n", &[], "2001-02-01", true),
        ("json", "{\"id\": 1, \"born\": \"02/01/2001\"}\n", &[], "2001-02-01", true),
        ("csv", "id;born\n1;02.01.2001\n", &["--date-order", "dmy"], "2001-01-02", false),
        ("csv", "id;born\n1;02.01.2001\n", &["--date-order", "mdy"], "2001-02-01", false),
        ("csv", "id,born\n1,02/01/2001\n2,02/13/2001\n", &[], "2001-02-01", false),
        ("csv", "id,born\n1,2001-01-02\n", &[], "2001-01-02", false),
    ];
    for (extension, content, flags, born, warns) in cases {
        let file = directory.path().join(format!("births.{extension}"));
        std::fs::write(&file, content).expect("should write the file");
        query_scalar(&server, "TRUNCATE births");
        let output = load_command(&server).arg("births").arg(&file).args(flags).output().expect("command should run");
        assert!(output.status.success(), "{content:?} {flags:?}: {}", text(&output));
        assert_eq!(text(&output).contains("--date-order"), warns, "{content:?} {flags:?}: {}", text(&output));
        assert_eq!(query_scalar(&server, "SELECT born FROM births WHERE id = 1"), born, "{content:?} {flags:?}");
    }
}

#[test]
fn advice_after_rejected_row_loads_every_missing_row_once() {
    let server = Atoll::start();
    query_scalar(&server, "CREATE TABLE t (id int CHECK (id > 0))");
    let directory = tempfile::tempdir().expect("should create a temporary directory");
    let file = directory.path().join("t.jsonl");
    let load = |rows: &[String], flags: &str| {
        std::fs::write(&file, rows.join("\n")).expect("should write the file");
        load_command(&server).arg("t").arg(&file).args(flags.split_whitespace()).output().expect("command should run")
    };
    let rows: Vec<String> = (1..=9).map(|id| format!("{{\"id\":{id}}}")).collect();
    // The server rejects the first kind of row, and the reader rejects the second.
    for bad_row in ["{\"id\":0}", "nonsense"] {
        // The first, middle and last row of a batch.
        for position in [3, 4, 8] {
            query_scalar(&server, "DELETE FROM t");
            let mut damaged = rows.clone();
            damaged[position] = bad_row.to_owned();
            let report = text(&load(&damaged, "--batch-rows 3"));
            for flags in report.lines().filter_map(|line| line.find("--from-line").map(|start| &line[start..])) {
                let output = load(&rows, flags);
                assert!(output.status.success(), "{flags}: {}", text(&output));
            }
            let ids = query_scalar(&server, "SELECT string_agg(id::text, ' ' ORDER BY id) FROM t");
            assert_eq!(ids, "1 2 3 4 5 6 7 8 9", "{report}");
        }
    }
}
