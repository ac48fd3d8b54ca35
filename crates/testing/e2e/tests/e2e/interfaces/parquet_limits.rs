//! Loads small Parquet files that stand for gigabytes. No writer produces most of them, so the test assembles them.

use atoll_e2e::server::Atoll;
use atoll_e2e::sql_helpers::{connect, rows, run};

const INT32: i64 = 1;
const BYTE_ARRAY: i64 = 6;
const FIXED_LEN_BYTE_ARRAY: i64 = 7;
const OPTIONAL: i64 = 1;
const REPEATED: i64 = 2;
const PLAIN: i64 = 0;
const DELTA_LENGTH_BYTE_ARRAY: i64 = 6;
const DELTA_BYTE_ARRAY: i64 = 7;
const RLE_DICTIONARY: i64 = 8;
const GZIP: i64 = 2;

/// A value in Thrift's compact protocol: the code of its type, and its bytes.
#[derive(Clone)]
struct Thrift(u8, Vec<u8>);

fn varint(value: i64) -> Vec<u8> {
    if value < 0x80 { vec![value as u8] } else { [vec![value as u8 | 0x80], varint(value >> 7)].concat() }
}

fn int(value: i64) -> Thrift {
    Thrift(6, varint(2 * value))
}

fn string(text: &str) -> Thrift {
    Thrift(8, [varint(text.len() as i64), text.into()].concat())
}

/// Returns a list that declares `length` structs.
fn list(length: usize, items: &[Thrift]) -> Thrift {
    let items = items.iter().flat_map(|item| item.1.clone()).collect();
    Thrift(9, [vec![0xfc], varint(length as i64), items].concat())
}

fn record(fields: &[(i64, Thrift)]) -> Thrift {
    let field = |(id, Thrift(code, bytes)): &(i64, Thrift)| [vec![*code], varint(2 * id), bytes.clone()].concat();
    Thrift(12, fields.iter().flat_map(field).chain([0]).collect())
}

fn leaf(ty: i64, repetition: i64) -> Thrift {
    record(&[(1, int(ty)), (3, int(repetition)), (4, string("v"))])
}

fn group(name: &str, repetition: i64, children: i64) -> Thrift {
    record(&[(3, int(repetition)), (4, string(name)), (5, int(children))])
}

/// Encodes runs of levels or dictionary indexes: each value, and its count.
fn runs(runs: &[(u8, i64)]) -> Vec<u8> {
    runs.iter().flat_map(|(value, count)| [varint(2 * count), vec![*value]].concat()).collect()
}

fn sized(bytes: Vec<u8>) -> Vec<u8> {
    [(bytes.len() as u32).to_le_bytes().to_vec(), bytes].concat()
}

fn levels(levels: &[(u8, i64)]) -> Vec<u8> {
    sized(runs(levels))
}

/// Encodes `count` lengths that start at `first` and grow by `step`.
fn deltas(count: i64, first: i64, step: i64) -> Vec<u8> {
    [varint(1 << 30), varint(1), varint(count), varint(2 * first), varint(2 * step), vec![0]].concat()
}

fn page(kind: i64, plain_bytes: usize, details: (i64, Thrift), content: &[u8]) -> Vec<u8> {
    let header = record(&[(1, int(kind)), (2, int(plain_bytes as i64)), (3, int(content.len() as i64)), details]);
    [header.1.as_slice(), content].concat()
}

fn data_details(values: i64, encoding: i64) -> (i64, Thrift) {
    (5, record(&[(1, int(values)), (2, int(encoding)), (3, int(3)), (4, int(3))]))
}

fn data_page(values: i64, encoding: i64, parts: &[Vec<u8>]) -> Vec<u8> {
    page(0, parts.concat().len(), data_details(values, encoding), &parts.concat())
}

fn dictionary_page(entries: i64, content: &[u8]) -> Vec<u8> {
    page(2, content.len(), (7, record(&[(1, int(entries)), (2, int(PLAIN))])), content)
}

fn assemble(pages: &[u8], fields: &[Thrift], rows: i64, groups: Thrift) -> Vec<u8> {
    let schema = [[group("schema", 0, 1)].as_slice(), fields].concat();
    let footer = record(&[(1, int(1)), (2, list(schema.len(), &schema)), (3, int(rows)), (4, groups)]).1;
    [b"PAR1".as_slice(), pages, &footer, &(footer.len() as u32).to_le_bytes(), b"PAR1"].concat()
}

/// Returns a file with one column. Its footer claims one small value for each row, and a dictionary at offset zero.
fn file(fields: &[Thrift], rows: i64, codec: i64, pages: &[u8]) -> Vec<u8> {
    let no_encodings = Thrift(9, vec![5]);
    let size = int(pages.len() as i64);
    let sizes = [(5, int(rows)), (6, size.clone()), (7, size), (9, int(4)), (11, int(0))];
    let metadata = record(&[[(1, int(INT32)), (2, no_encodings), (4, int(codec))].as_slice(), &sizes].concat());
    let chunk = record(&[(2, int(4)), (3, metadata)]);
    let group = record(&[(1, list(1, &[chunk])), (2, int(0)), (3, int(rows))]);
    assemble(pages, fields, rows, list(1, &[group]))
}

/// Returns a file with `empty` empty lists, and then a list of structs that each have a NULL.
fn skewed_lists(empty: i64, length: i64) -> Vec<u8> {
    let parts = [levels(&[(0, empty + 1), (1, length - 1)]), levels(&[(0, empty), (1, length)])];
    file(&[group("v", REPEATED, 1), leaf(INT32, OPTIONAL)], empty + 1, 0, &data_page(empty + length, PLAIN, &parts))
}

/// Returns a file with one list that repeats the only entry of a dictionary.
fn repeated_entry(entry_bytes: usize, length: i64) -> Vec<u8> {
    let parts = [levels(&[(0, 1), (1, length - 1)]), levels(&[(1, length)]), vec![1], runs(&[(0, length)])];
    let pages = [dictionary_page(1, &sized(vec![b'x'; entry_bytes])), data_page(length, RLE_DICTIONARY, &parts)];
    file(&[leaf(BYTE_ARRAY, REPEATED)], 1, 0, &pages.concat())
}

/// Returns a file with one list of strings that each extend the previous one by a byte.
fn growing_prefixes(length: i64) -> Vec<u8> {
    let values = [deltas(length, 0, 1), deltas(length, 1, 0), vec![b'x'; length as usize]].concat();
    let parts = [levels(&[(0, 1), (1, length - 1)]), levels(&[(1, length)]), values];
    file(&[leaf(BYTE_ARRAY, REPEATED)], 1, 0, &data_page(length, DELTA_BYTE_ARRAY, &parts))
}

#[test]
fn no_file_exceeds_the_memory_budget() -> Result<(), Box<dyn std::error::Error>> {
    let mut server = Atoll::start();
    let client = &mut connect(&server);
    run(client, "CREATE TABLE t (v jsonb)");
    let mut load = |bytes: &[u8]| match client.copy_in("COPY t FROM STDIN (FORMAT parquet)", bytes) {
        Ok(reply) => reply.tag,
        Err(error) => error.sqlstate().unwrap_or("connection lost").to_owned(),
    };
    assert_eq!(load(&skewed_lists(2, 2)), "COPY 3");
    assert_eq!(load(&repeated_entry(1, 2)), "COPY 1");
    assert_eq!(load(&growing_prefixes(2)), "COPY 1");

    let megabyte = connect(&server).copy_out("COPY (SELECT repeat('x', 1 << 20)) TO STDOUT (COMPRESSION gzip)")?;
    let int_list = [leaf(INT32, REPEATED)];
    let text = [leaf(BYTE_ARRAY, 0)];
    let long_row = data_page(1, PLAIN, &[levels(&[(0, 1)]), levels(&[(0, 1)])]);
    let continuation = data_page(1 << 20, PLAIN, &[levels(&[(1, 1 << 20)]), levels(&[(0, 1 << 20)])]);
    let long_row = [long_row, continuation.repeat(2000)].concat();
    let false_count = data_page(1, DELTA_LENGTH_BYTE_ARRAY, &[deltas(1 << 30, 0, 0)]);
    let wide = record(&[(1, int(FIXED_LEN_BYTE_ARRAY)), (2, int(1 << 30)), (3, int(OPTIONAL)), (4, string("v"))]);
    let long_paths = [vec![group(&"v".repeat(1 << 20), 0, 8000)], vec![leaf(INT32, 0); 8000]].concat();
    for (name, bytes, expected) in [
        ("longest list", skewed_lists(200_000, 500_000_000), "54000"),
        ("long list", skewed_lists(200_000, 100_000_000), "53200"),
        ("list with long text", skewed_lists(200_000, 10_000_000), "53200"),
        ("list in many pages", file(&int_list, 1, 0, &long_row), "53200"),
        ("repeated entry", repeated_entry(10_000, 1_000_000), "53200"),
        ("prefixes", growing_prefixes(200_000), "53200"),
        ("delta count", file(&text, 1, 0, &false_count), "22P04"),
        ("dictionary count", file(&text, 1, 0, &dictionary_page(i32::MAX.into(), b"")), "22P04"),
        ("wide NULLs", file(&[wide], 100, 0, &data_page(100, PLAIN, &[levels(&[(0, 100)])])), "53200"),
        ("small page", file(&text, 1, GZIP, &page(0, 8, data_details(1, PLAIN), &megabyte.repeat(4000))), "22P04"),
        ("large page", file(&text, 1, GZIP, &page(0, 2_000_000_000, data_details(1, PLAIN), &megabyte)), "53200"),
        ("row group count", assemble(b"", &text, 0, list(i32::MAX as usize, &[])), "22P04"),
        ("child count", assemble(b"", &vec![group("v", 0, i32::MAX.into()); 50], 0, list(0, &[])), "22P04"),
        ("long paths", assemble(b"", &long_paths, 0, list(0, &[])), "53200"),
    ] {
        assert_eq!(load(&bytes), expected, "{name}");
    }
    let loaded = rows(client, "SELECT v::text FROM t ORDER BY length(v::text), 1");
    assert_eq!(
        loaded,
        ["[]", "[]", r#"["\\x78", "\\x78"]"#, r#"["\\x78", "\\x7878"]"#, r#"[{"v": null}, {"v": null}]"#]
    );
    assert!(server.is_running());
    Ok(())
}
