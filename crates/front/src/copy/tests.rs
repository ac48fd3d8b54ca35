//! Tests that COPY data round-trips regardless of chunking, and that no input causes a panic.

use super::{Decoder, encode};
use crate::cells::{Cell, columns_of};
use arrow_array::RecordBatch;
use arrow_schema::{Schema, SchemaRef};
use atoll_model::{ErrorKind, SqlType, Value, Zone};
use atoll_ports::session::{CopyFormat, CopyInput, CopyOptions, ResultColumn};
use proptest::prelude::*;
use std::sync::Arc;

fn options(format: CopyFormat) -> CopyOptions {
    let csv = format == CopyFormat::Csv;
    CopyOptions {
        format,
        delimiter: if csv { b',' } else { b'\t' },
        null: if csv { String::new() } else { "\\N".to_string() },
        header: false,
        quote: b'"',
        escape: b'"',
        force_quote: Vec::new(),
    }
}

fn columns(types: &[SqlType]) -> (Vec<ResultColumn>, SchemaRef) {
    let columns: Vec<_> =
        types.iter().enumerate().map(|(i, ty)| ResultColumn::new(format!("c{i}"), ty.clone())).collect();
    let fields: Vec<_> = columns.iter().map(|c| c.ty.field(&c.name, true)).collect();
    (columns, Arc::new(Schema::new(fields)))
}

/// Decodes `data` in chunks, cycling through `chunk_sizes`.
fn decode(
    options: &CopyOptions,
    types: &[SqlType],
    data: &[u8],
    chunk_sizes: &[usize],
) -> Result<Vec<RecordBatch>, (ErrorKind, String)> {
    let (columns, schema) = columns(types);
    let mut decoder =
        Decoder::new(options.clone(), "t".into(), columns, schema).map_err(|e| (e.kind(), String::new()))?;
    let mut batches = Vec::new();
    let mut rest = data;
    let mut chunk_sizes = chunk_sizes.iter().copied().cycle();
    while !rest.is_empty() {
        let (mut chunk, tail) = rest.split_at(chunk_sizes.next().unwrap_or(usize::MAX).clamp(1, rest.len()));
        rest = tail;
        while let Some(batch) = decoder.decode(&mut chunk).map_err(|e| (e.error.kind(), e.context))? {
            batches.push(batch);
        }
    }
    batches.extend(decoder.finish().map_err(|e| (e.error.kind(), e.context))?);
    Ok(batches)
}

/// Encodes `batches` as COPY data.
fn encode_batches(options: &CopyOptions, types: &[SqlType], batches: &[RecordBatch]) -> Vec<u8> {
    let (columns, _) = columns(types);
    let mut out = Vec::new();
    encode::write_header(options, &columns, &mut out);
    for batch in batches {
        let cells = columns_of(batch, &columns).expect("column types are supported");
        for row in 0..batch.num_rows() {
            encode::write_row(options, &columns, cells.iter().map(|c| c.cell(row)), &Zone::UTC, &mut out)
                .expect("values match the column types");
        }
    }
    encode::write_trailer(options, &mut out);
    out
}

fn formats() -> impl Strategy<Value = CopyOptions> {
    let format = prop::sample::select(vec![CopyFormat::Text, CopyFormat::Csv, CopyFormat::Binary]);
    (format, prop::sample::select(vec![b',', b'|', b'\t', b';']), any::<bool>()).prop_map(
        |(format, delimiter, escape)| CopyOptions {
            delimiter,
            escape: if escape { b'\\' } else { b'"' },
            ..options(format)
        },
    )
}

proptest! {
    /// Encoded rows decode to the same values for any chunking.
    #[test]
    fn encoded_rows_round_trip(
        options in formats(),
        rows in prop::collection::vec((any::<Option<i32>>(), prop::option::of("[a-c,|;\"\\\\\n\r\t.N ]{0,8}"), any::<bool>()), 0..12),
        chunk_sizes in prop::collection::vec(1usize..9, 1..6),
    ) {
        let types = [SqlType::Int4, SqlType::Text, SqlType::Bool];
        let (columns, _) = columns(&types);
        let mut data = Vec::new();
        encode::write_header(&options, &columns, &mut data);
        for (n, text, flag) in &rows {
            let values = [
                n.map_or(Value::Null, Value::Int4),
                text.clone().map_or(Value::Null, Value::Text),
                Value::Bool(*flag),
            ];
            encode::write_row(&options, &columns, values.iter().map(Cell::from), &Zone::UTC, &mut data).expect("values match the column types");
        }
        encode::write_trailer(&options, &mut data);
        let batches = decode(&options, &types, &data, &chunk_sizes);
        prop_assert!(batches.is_ok(), "{:?}: {:?}", batches, String::from_utf8_lossy(&data));
        let batches = batches.unwrap_or_default();
        prop_assert_eq!(batches.iter().map(RecordBatch::num_rows).sum::<usize>(), rows.len());
        let again = encode_batches(&options, &types, &batches);
        prop_assert_eq!(String::from_utf8_lossy(&again), String::from_utf8_lossy(&data));
    }

    /// Arbitrary data produces the same rows or the same error for any chunking.
    #[test]
    fn decoding_is_independent_of_chunking(
        options in formats(),
        data in prop::collection::vec(prop_oneof![prop::sample::select(&b"12,|\"\\\n\r\t.Nx"[..]), any::<u8>()], 0..80),
        chunk_sizes in prop::collection::vec(1usize..5, 1..6),
    ) {
        let types = [SqlType::Int4, SqlType::Text];
        let mut whole = Vec::new();
        encode::write_header(&options, &columns(&types).0, &mut whole);
        whole.extend(data);
        let data = whole;
        let whole = decode(&options, &types, &data, &[usize::MAX]);
        let cut = decode(&options, &types, &data, &chunk_sizes);
        prop_assert_eq!(
            whole.map(|b| encode_batches(&options, &types, &b)),
            cut.map(|b| encode_batches(&options, &types, &b))
        );
    }
}

#[test]
fn parses_and_validates_each_column_type() {
    for (ty, good, bad, kind) in [
        (SqlType::Bool, "t", "maybe", ErrorKind::InvalidText),
        (SqlType::Int2, "-5", "99999", ErrorKind::NumericOutOfRange),
        (SqlType::Float8, "1.5", "x", ErrorKind::InvalidText),
        (SqlType::Numeric(Some((5, 2))), "123.40", "1234", ErrorKind::NumericOutOfRange),
        (SqlType::Varchar(Some(3)), "abc", "abcd", ErrorKind::StringTooLong),
        (SqlType::Char(3), "ab ", "abcd", ErrorKind::StringTooLong),
        (SqlType::Date, "2013-02-03", "2013-02-30", ErrorKind::DatetimeOverflow),
        (SqlType::TimestampTz(None), "2013-02-03 04:05:06+00", "soon", ErrorKind::InvalidDatetime),
        (SqlType::Uuid, "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11", "a0", ErrorKind::InvalidText),
        (SqlType::Jsonb, "{\"a\": 1}", "{", ErrorKind::InvalidText),
        (SqlType::Array(Box::new(SqlType::Int4)), "{1,NULL,3}", "{1", ErrorKind::InvalidText),
        (
            SqlType::Array(Box::new(SqlType::Array(Box::new(SqlType::Text)))),
            "{{a,b},{c}}",
            "{1}x",
            ErrorKind::InvalidText,
        ),
    ] {
        let text = options(CopyFormat::Text);
        let data = format!("1\t{good}\n2\t\\N\n");
        let types = [SqlType::Int8, ty];
        let batches = decode(&text, &types, data.as_bytes(), &[3]).expect("valid data");
        assert_eq!(String::from_utf8_lossy(&encode_batches(&text, &types, &batches)), data);
        let error = decode(&text, &types, format!("1\t{bad}\n").as_bytes(), &[100]).expect_err("invalid data");
        assert_eq!(error, (kind, format!("COPY t, line 1, column c1: \"{bad}\"")));
    }
}

#[test]
fn rounds_times_to_column_precision() {
    let text = options(CopyFormat::Text);
    for (ty, input, expected) in [
        (SqlType::Time(Some(2)), "23:59:59.996", "24:00:00"),
        (SqlType::Timestamp(Some(0)), "1999-12-31 23:59:59.5", "1999-12-31 23:59:59"),
        (SqlType::Timestamp(None), "1999-12-31 23:59:59.5", "1999-12-31 23:59:59.5"),
        (SqlType::TimestampTz(Some(3)), "2024-01-01 00:00:00.0005+00", "2024-01-01 00:00:00.001+00"),
        (
            SqlType::Array(Box::new(SqlType::Timestamp(Some(0)))),
            "{2024-01-01 00:00:00.5,NULL}",
            "{\"2024-01-01 00:00:01\",NULL}",
        ),
    ] {
        let types = [ty];
        let batches = decode(&text, &types, format!("{input}\n").as_bytes(), &[100]).expect("valid data");
        assert_eq!(String::from_utf8_lossy(&encode_batches(&text, &types, &batches)), format!("{expected}\n"));
    }
}

#[test]
fn handles_end_marker_header_and_line_numbers() {
    let types = [SqlType::Int4, SqlType::Text];
    let csv = CopyOptions { header: true, ..options(CopyFormat::Csv) };
    let rows = |options: &CopyOptions, data: &str| {
        decode(options, &types, data.as_bytes(), &[7]).map(|b| b.iter().map(RecordBatch::num_rows).sum::<usize>())
    };
    assert_eq!(rows(&csv, "a,b\n1,x\n2,\"y\nz\"\n"), Ok(2));
    assert_eq!(rows(&csv, "a,b\n1,x\n\\.\nwhatever comes then"), Ok(1));
    assert_eq!(rows(&options(CopyFormat::Text), "1\tx\n\\.\njunk"), Ok(1));
    assert_eq!(rows(&options(CopyFormat::Text), ""), Ok(0));
    // A quoted line break counts as a line of the file.
    assert_eq!(
        rows(&csv, "a,b\n1,\"x\ny\"\nbad,z\n").map_err(|e| e.1),
        Err("COPY t, line 4, column c0: \"bad\"".to_string())
    );
    assert_eq!(rows(&csv, "a,b\n1,\"x\n").map_err(|e| e.0), Err(ErrorKind::BadCopyFormat));
    let decode_one_column =
        |data: &[u8]| decode(&options(CopyFormat::Text), &[SqlType::Text], data, &[100]).map_err(|e| e.0);
    assert_eq!(decode_one_column(b"\xff\n").err(), Some(ErrorKind::InvalidEncoding));
    assert_eq!(decode_one_column(b"a\0b\n").err(), Some(ErrorKind::InvalidEncoding));
    assert_eq!(decode_one_column(b"a\\000b\n").err(), Some(ErrorKind::InvalidEncoding));
    assert!(decode_one_column(b"\\x41\\102\\q\\\\\n").is_ok_and(|b| encode_batches(
        &options(CopyFormat::Text),
        &[SqlType::Text],
        &b
    ) == b"ABq\\\\\n"));
}

/// Classic Mac OS ends lines with a carriage return alone. Detection must also work with quoted line feeds and with
/// long files.
#[test]
fn accepts_cr_and_crlf_line_endings() {
    let types = [SqlType::Int4, SqlType::Text];
    let csv = CopyOptions { header: true, ..options(CopyFormat::Csv) };
    for repetitions in [1, 2, 10_000] {
        for (options, line) in [(&csv, "1,\"x\ny\"|2,z|"), (&options(CopyFormat::Text), "1\tx\\\\|2\t\\N|")] {
            let header = if options.header { "a,b|" } else { "" };
            let data = format!("{header}{}", line.repeat(repetitions));
            let read = |data: &str, cut: usize| {
                let batches = decode(options, &types, data.as_bytes(), &[cut]).map_err(|e| format!("{e:?}"))?;
                Ok::<_, String>(encode_batches(options, &types, &batches))
            };
            let clean = read(&data.replace('|', "\n"), usize::MAX).expect("valid data");
            assert!(clean.iter().filter(|b| **b == b'\n').count() >= 2 * repetitions);
            for cut in [3, 70_000, usize::MAX] {
                assert!(
                    read(&data.replace('|', "\r"), cut).as_ref() == Ok(&clean),
                    "{repetitions} repetitions, chunk size {cut}"
                );
                assert!(
                    read(data.replace('|', "\r").trim_end(), cut).as_ref() == Ok(&clean),
                    "without the final line ending"
                );
                assert!(read(&data.replace('|', "\r\n"), cut).as_ref() == Ok(&clean), "CR LF");
            }
        }
    }
}

/// PostgreSQL also rejects mixed line endings. Accepting them would append a carriage return to a value or merge two
/// rows.
#[test]
fn rejects_mixed_line_endings() {
    let types = [SqlType::Text];
    let read = |format, data: &str| {
        let batches = decode(&options(format), &types, data.as_bytes(), &[usize::MAX]).map_err(|e| e.0)?;
        Ok::<usize, ErrorKind>(batches.iter().map(RecordBatch::num_rows).sum())
    };
    let long = "a\r".repeat(40_000);
    for format in [CopyFormat::Csv, CopyFormat::Text] {
        assert_eq!(read(format, "a\nb\r\nc\n"), Err(ErrorKind::BadCopyFormat));
        assert_eq!(read(format, &format!("{long}b\nc\n")), Err(ErrorKind::BadCopyFormat));
        assert_eq!(read(format, "a\r\nb\r\n"), Ok(2));
    }
    assert_eq!(read(CopyFormat::Csv, "a\n\"b\r\"\n"), Ok(2));
    assert_eq!(read(CopyFormat::Text, "a\nb\\\r\n"), Ok(2));
}

#[test]
fn reports_utf16_and_byte_order_mark() {
    let types = [SqlType::Int4, SqlType::Text];
    let csv = CopyOptions { header: true, ..options(CopyFormat::Csv) };
    for order in [u16::to_le_bytes, u16::to_be_bytes] {
        for text in ["\u{feff}id,name\r\n1,x\r\n", "id,name\n1,x\n", "\u{feff}id,name\r1,x\r"] {
            let data: Vec<u8> = text.encode_utf16().flat_map(order).collect();
            let (columns, schema) = columns(&types);
            let mut decoder =
                Decoder::new(csv.clone(), "t".into(), columns, schema).expect("column types are supported");
            let error = decoder.decode(&mut data.as_slice()).and_then(|_| decoder.finish()).expect_err("UTF-16").error;
            assert_eq!(error.kind(), ErrorKind::InvalidEncoding);
            assert!(error.message().contains("UTF-16"), "{error}");
        }
    }
    // PostgreSQL treats a byte order mark as data: a text column stores it, and a numeric column rejects it.
    let text = options(CopyFormat::Text);
    let batches = decode(&text, &[SqlType::Text], "\u{feff}x\n".as_bytes(), &[100]).expect("text");
    assert_eq!(encode_batches(&text, &[SqlType::Text], &batches), "\u{feff}x\n".as_bytes());
    let (columns, schema) = columns(&types);
    let mut decoder = Decoder::new(text, "t".into(), columns, schema).expect("column types are supported");
    let error = decoder.decode(&mut "\u{feff}1\tx\n".as_bytes()).expect_err("invalid integer").error;
    assert!(error.hint_text().is_some_and(|hint| hint.contains("byte order mark")), "{error}");
}

#[test]
fn rejects_null_in_not_null_column() {
    let (columns, _) = columns(&[SqlType::Int4]);
    let schema = Arc::new(Schema::new(vec![SqlType::Int4.field("c0", false)]));
    let mut decoder =
        Decoder::new(options(CopyFormat::Text), "t".into(), columns, schema).expect("column types are supported");
    let error = decoder.decode(&mut &b"\\N\n"[..]).expect_err("NULL in a NOT NULL column");
    assert_eq!(error.error.kind(), ErrorKind::NotNullViolation);
}

/// Uses output of PostgreSQL 15's `COPY … TO STDOUT (FORMAT binary)`, and corrupted variants of it.
#[test]
fn decodes_binary_rows_and_rejects_corrupt_data() {
    const HEAD: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
    let binary = options(CopyFormat::Binary);
    let types = [SqlType::Int4, SqlType::Varchar(Some(2))];
    let decode_rows = |rows: &[u8]| decode(&binary, &types, &[HEAD, rows].concat(), &[3]);
    let row = b"\0\x02\0\0\0\x04\0\0\0\x07\0\0\0\x02ab";
    let nulls = b"\0\x02\xff\xff\xff\xff\xff\xff\xff\xff";
    let whole = [&row[..], nulls, b"\xff\xff"].concat();
    let batches = decode_rows(&whole).expect("valid data");
    assert_eq!(encode_batches(&binary, &types, &batches), [HEAD, &whole].concat());
    // As in PostgreSQL, the trailer is optional.
    assert_eq!(decode_rows(row).map(|b| b.len()), Ok(1));
    for (rows, kind, context) in [
        (&b"\0\x01"[..], ErrorKind::BadCopyFormat, "COPY t, line 1"),
        (&row[..10], ErrorKind::BadCopyFormat, "COPY t, line 1"),
        (b"\xff\xff\0", ErrorKind::BadCopyFormat, "COPY t, line 1"),
        (b"\0\x02\xff\xff\xff\xfe\0\0\0\0", ErrorKind::BadCopyFormat, "COPY t, line 1"),
        (b"\0\x02\0\0\0\x01\0\0\0\0\0", ErrorKind::InvalidBinary, "COPY t, line 1, column c0"),
        (b"\0\x02\xff\xff\xff\xff\0\0\0\x03abc", ErrorKind::StringTooLong, "COPY t, line 1, column c1"),
    ] {
        assert_eq!(decode_rows(rows).expect_err("invalid data"), (kind, context.to_owned()), "{rows:?}");
    }
    assert_eq!(decode(&binary, &types, b"1\tab\n", &[9]).expect_err("text").0, ErrorKind::BadCopyFormat);
    assert_eq!(decode(&binary, &types, b"", &[9]).expect_err("nothing").0, ErrorKind::BadCopyFormat);
}

#[test]
fn exact_values_survive_text_and_binary_formats() {
    let array = SqlType::Array(Box::new(SqlType::Numeric(None)));
    let types = [SqlType::Numeric(None), SqlType::Interval, SqlType::Jsonb, array, SqlType::Date].map(|ty| ty.exact());
    let rows = "1.500\t3000000:00:00\t[1.0]\t[0:1][1:1]={{1.10},{NULL}}\tinfinity\nNaN\t1 day\t{}\t{}\t-infinity\n";
    let text = options(CopyFormat::Text);
    let binary = options(CopyFormat::Binary);
    let batches = decode(&text, &types, rows.as_bytes(), &[]).expect("valid text");
    let batches = decode(&binary, &types, &encode_batches(&binary, &types, &batches), &[]).expect("valid binary data");
    assert_eq!(String::from_utf8_lossy(&encode_batches(&text, &types, &batches)), rows);
}

#[test]
fn expanded_values_close_a_batch_early() {
    let types = [SqlType::Numeric(None).exact()];
    let rows = "1e131000\n".repeat(130);
    assert_eq!(decode(&options(CopyFormat::Text), &types, rows.as_bytes(), &[]).map(|batches| batches.len()), Ok(2));
}

#[test]
fn binary_output_uses_the_reported_type() {
    let oid = ResultColumn { is_oid: true, ..ResultColumn::new("oid", SqlType::Int8) };
    let date = ResultColumn::new("date", SqlType::Date);
    let cells = [Cell::Int(7), Cell::Text("-infinity")];
    let mut out = Vec::new();
    encode::write_row(&options(CopyFormat::Binary), &[oid, date], cells.into_iter(), &Zone::UTC, &mut out)
        .expect("valid values");
    assert_eq!(out, [0, 2, 0, 0, 0, 4, 0, 0, 0, 7, 0, 0, 0, 4, 0x80, 0, 0, 0]);
}

#[test]
fn skips_invalid_rows_and_forces_nulls() {
    let run = |mut data: &[u8]| {
        let (columns, schema) = columns(&[SqlType::Text, SqlType::Int4]);
        let input = CopyInput {
            reject_limit: 1,
            reports_count: true,
            reports_rows: true,
            force_null: vec![1],
            force_not_null: vec![0],
            ..CopyInput::default()
        };
        let mut decoder =
            Decoder::new(options(CopyFormat::Csv), "t".into(), columns, schema).expect("decoder").with_input(input);
        decoder.decode(&mut data).map_err(|failure| failure.error.kind())?;
        let batch = decoder.finish().expect("valid end").expect("rows");
        let nulls = [0, 1].map(|index| batch.column(index).null_count());
        Ok::<_, ErrorKind>((batch.num_rows(), nulls, decoder.into_notices().len()))
    };
    assert_eq!(run(b"a,1\nb,x\n,\"\"\n"), Ok((2, [0, 1], 2)));
    assert_eq!(run(b"a,x\nb,x\n"), Err(ErrorKind::InvalidText));
    assert_eq!(run(b"a,1,2\n"), Err(ErrorKind::BadCopyFormat));
}
