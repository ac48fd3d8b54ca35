//! Properties that the wire decoder must satisfy for any input. They are run by proptest (below) and by a
//! coverage-guided fuzzer (`fuzz/`).
//!
//! Each property derives messages and corruptions from a byte string. One harness thus serves both tools, and a fuzzer
//! finding can be pasted into a test unchanged. A property fails by panicking.

use super::frontend::{Bind, Formats, Frame, FunctionCall, Message, Target, frame, missing_bytes, startup_packet};
use super::startup::parse_startup_parameters;
use crate::cells::Cell;
use crate::encode::{Format, write_binary};
use crate::params::decode;
use atoll_model::{Error, ErrorKind, SqlType, Zone, text};
use bytes::BytesMut;

/// The message size limit used by these properties.
const MAX_MESSAGE_BYTES: usize = 1 << 16;

/// Derives random choices from input bytes. Yields zeros, the simplest choices, once the input is exhausted.
struct ChoiceSource<'a>(&'a [u8]);

impl ChoiceSource<'_> {
    fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.0.split_first() else { return 0 };
        self.0 = rest;
        *first
    }

    fn below(&mut self, n: usize) -> usize {
        usize::from(self.byte()) % n
    }

    fn array<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.byte())
    }

    fn bytes(&mut self, max_len: usize) -> Vec<u8> {
        (0..self.below(max_len + 1)).map(|_| self.byte()).collect()
    }

    fn text(&mut self) -> String {
        let alphabet = ['a', '$', '1', ' ', '\u{1}', 'é', '\u{10ffff}'];
        (0..self.below(6)).map(|_| alphabet[self.below(alphabet.len())]).collect()
    }

    /// Applies random corruptions to `bytes`.
    fn corrupt(&mut self, bytes: &mut Vec<u8>) {
        for _ in 0..=self.below(3) {
            let position = usize::from(u16::from_be_bytes(self.array())) % (bytes.len() + 1);
            match self.below(6) {
                0 if position < bytes.len() => bytes[position] ^= 1 << self.below(8),
                1 if position < bytes.len() => bytes[position] = self.byte(),
                // This may hit a length or count field.
                2 if position < bytes.len() => bytes[position] = 0xff,
                3 => bytes.truncate(position),
                4 => {
                    let new = self.bytes(9);
                    bytes.splice(position..position, new);
                }
                _ => {
                    let end = (position + self.below(9)).min(bytes.len());
                    bytes.drain(position..end);
                }
            }
        }
    }

    fn formats(&mut self) -> Vec<u16> {
        (0..self.below(4)).map(|_| self.below(2) as u16).collect()
    }
}

/// Builds a message body field by field, as a client would.
#[derive(Default)]
struct Body(Vec<u8>);

impl Body {
    fn text(mut self, text: &str) -> Self {
        self.0.extend_from_slice(text.as_bytes());
        self.0.push(0);
        self
    }

    fn int(mut self, n: i32) -> Self {
        self.0.extend_from_slice(&n.to_be_bytes());
        self
    }

    fn short(mut self, n: usize) -> Self {
        self.0.extend_from_slice(&(n as u16).to_be_bytes());
        self
    }

    fn formats(self, codes: &[u16]) -> Self {
        codes.iter().fold(self.short(codes.len()), |body, code| body.short(usize::from(*code)))
    }

    fn raw(mut self, bytes: &[u8]) -> Self {
        self.0.extend_from_slice(bytes);
        self
    }
}

fn framed(tag: u8, body: &[u8]) -> Vec<u8> {
    let mut out = vec![tag];
    out.extend_from_slice(&(body.len() as i32 + 4).to_be_bytes());
    out.extend_from_slice(body);
    out
}

/// Returns true for errors that decoding a well-framed message may return. These errors do not close the connection.
fn is_recoverable_error(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::ProtocolViolation | ErrorKind::InvalidEncoding | ErrorKind::InvalidParameterValue)
}

/// Checks message decoding. A valid message round-trips, and any truncated or extended version is rejected with 08P01.
/// A corrupted body yields a message or an error, and does not affect the next frame.
pub fn messages(data: &[u8]) {
    let mut source = ChoiceSource(data);
    let (tag, body, expected) = message(&mut source);
    let whole = Frame { tag, body: body.clone().into() };
    let decoded = whole.decode();
    assert!(decoded.as_ref().is_ok_and(|message| format!("{message:?}") == expected), "{decoded:?} is not {expected}");

    // Messages with an opaque body are valid at any length.
    if !matches!(tag, b'd' | b'p') {
        let longer = [&body[..], &[0]].concat();
        let parts = (0..body.len()).map(|end| &body[..end]);
        for invalid_body in parts.chain([&longer[..]]) {
            let frame = Frame { tag, body: invalid_body.to_vec().into() };
            let kind = frame.decode().map_err(|error| error.kind()).err();
            assert_eq!(
                kind,
                Some(ErrorKind::ProtocolViolation),
                "{} of {} bytes of {expected}",
                invalid_body.len(),
                body.len()
            );
        }
    }

    let mut corrupted = body;
    source.corrupt(&mut corrupted);
    let mut buffer = BytesMut::from(&[framed(tag, &corrupted), framed(b'S', &[])].concat()[..]);
    let first = frame(&mut buffer, MAX_MESSAGE_BYTES).expect("valid frame").expect("complete frame");
    assert_eq!(&first.body[..], &corrupted[..]);
    if let Err(error) = first.decode() {
        assert!(is_recoverable_error(&error), "{error:?}");
    }
    let second = frame(&mut buffer, MAX_MESSAGE_BYTES).expect("valid frame").expect("complete frame");
    assert!(matches!(second.decode(), Ok(Message::Sync)) && buffer.is_empty());
}

/// Generates a message. Returns its tag, its body and the expected `Debug` form after decoding.
fn message(source: &mut ChoiceSource<'_>) -> (u8, Vec<u8>, String) {
    let body = Body::default();
    let name = source.text();
    let other = source.text();
    let expect = |message: Message<'_>| format!("{message:?}");
    let target = |source: &mut ChoiceSource<'_>| {
        if source.below(2) == 0 { (b'S', Target::Statement) } else { (b'P', Target::Portal) }
    };
    let (tag, body, expected) = match source.below(14) {
        0 => (b'Q', body.text(&name), expect(Message::Query(&name))),
        1 => {
            let types: Vec<u32> = (0..source.below(5)).map(|_| u32::from_be_bytes(source.array())).collect();
            let body = types.iter().fold(body.text(&name).text(&other).short(types.len()), |b, ty| b.int(*ty as i32));
            (b'P', body, expect(Message::Parse { name: &name, sql: &other, types }))
        }
        2..5 => {
            let param_formats = source.formats();
            let result_formats = source.formats();
            let values: Vec<Option<Vec<u8>>> =
                (0..source.below(5)).map(|_| (source.below(4) > 0).then(|| source.bytes(9))).collect();
            let body = body.text(&name).text(&other).formats(&param_formats).short(values.len());
            let body = values.iter().fold(body, |body, value| match value {
                None => body.int(-1),
                Some(value) => body.int(value.len() as i32).raw(value),
            });
            let bind = Bind {
                portal: &name,
                statement: &other,
                formats: formats(&param_formats),
                values: values.iter().map(Option::as_deref).collect(),
                result_formats: formats(&result_formats),
            };
            (b'B', body.formats(&result_formats), expect(Message::Bind(bind)))
        }
        5 => {
            let (letter, target) = target(source);
            (b'D', body.raw(&[letter]).text(&name), expect(Message::Describe(target, &name)))
        }
        6 => {
            let (letter, target) = target(source);
            (b'C', body.raw(&[letter]).text(&name), expect(Message::Close(target, &name)))
        }
        7 => {
            let rows = i32::from_be_bytes(source.array());
            let max_rows = usize::try_from(rows).unwrap_or(0);
            (b'E', body.text(&name).int(rows), expect(Message::Execute { portal: &name, max_rows }))
        }
        8 => (b'H', body, expect(Message::Flush)),
        9 => (b'X', body, expect(Message::Terminate)),
        10 => {
            let data = source.bytes(40);
            (b'd', body.raw(&data), expect(Message::CopyData(&data)))
        }
        11 => (b'c', body, expect(Message::CopyDone)),
        12 => (b'f', body.text(&name), expect(Message::CopyFail(&name))),
        _ => {
            let data = source.bytes(20);
            let body = body.int(955).short(0).short(1).int(data.len() as i32).raw(&data).short(1);
            let values = vec![Some(&data[..])];
            let call = FunctionCall { function: 955, formats: formats(&[]), values, result_format: Format::Binary };
            (b'F', body, expect(Message::FunctionCall(call)))
        }
    };
    (tag, body.0, expected)
}

fn formats(codes: &[u16]) -> Formats {
    let format = |code: &u16| if *code == 1 { Format::Binary } else { Format::Text };
    match codes {
        [] => Formats::All(Format::Text),
        [one] => Formats::All(format(one)),
        many => Formats::Each(many.iter().map(format).collect()),
    }
}

/// Checks framing. Any chunking yields the same frames, and the frames cover the input without overlap. The decoder
/// reports when bytes are missing, and never waits for more than the limit.
pub fn stream(data: &[u8]) {
    let mut source = ChoiceSource(data);
    let mut bytes = vec![];
    for _ in 0..source.below(6) {
        let (tag, body, _) = message(&mut source);
        bytes.extend(framed(tag, &body));
    }
    source.corrupt(&mut bytes);
    bytes.extend_from_slice(source.0);
    let whole = frames(&bytes, &[bytes.len().max(1)]);
    assert_eq!(whole, frames(&bytes, &[1]));
    assert_eq!(whole, frames(&bytes, &[1 + source.below(7), 1 + source.below(40)]));
}

/// Splits `bytes` into frames, feeding it in chunks of the given sizes. Also returns the error that ends the stream, if
/// any.
fn frames(bytes: &[u8], sizes: &[usize]) -> (Vec<Vec<u8>>, Option<ErrorKind>) {
    let mut buffer = BytesMut::new();
    let mut decoded_frames = vec![];
    let mut consumed = 0;
    let mut rest = bytes;
    let mut sizes = sizes.iter().cycle();
    loop {
        match frame(&mut buffer, MAX_MESSAGE_BYTES) {
            Err(error) => {
                let kind = error.kind();
                assert!(matches!(kind, ErrorKind::ProtocolViolation | ErrorKind::ProgramLimit));
                return (decoded_frames, Some(kind));
            }
            Ok(Some(frame)) => {
                let all = framed(frame.tag, &frame.body);
                assert_eq!(bytes[consumed..consumed + all.len()], all);
                consumed += all.len();
                if let Err(error) = frame.decode() {
                    assert!(is_recoverable_error(&error), "{error:?}");
                }
                decoded_frames.push(all);
            }
            Ok(None) => {
                let missing = missing_bytes(&buffer, MAX_MESSAGE_BYTES);
                assert!(missing <= MAX_MESSAGE_BYTES + 5 && (missing > 0 || buffer.len() < 5));
                if rest.is_empty() {
                    return (decoded_frames, None);
                }
                let piece = sizes.next().copied().unwrap_or(1).min(rest.len());
                buffer.extend_from_slice(&rest[..piece]);
                rest = &rest[piece..];
            }
        }
    }
}

/// Checks startup packets. Valid parameters round-trip, and corrupted packets fail only with errors that PostgreSQL
/// also returns.
pub fn startup(data: &[u8]) {
    let mut source = ChoiceSource(data);
    let settings: Vec<(String, String)> =
        (0..source.below(4)).map(|index| (format!("s{index}{}", source.text()), source.text())).collect();
    let mut body = Body::default().int(3 << 16).text("user").text("x");
    for (name, value) in &settings {
        body = body.text(name).text(value);
    }
    let body = body.raw(&[0]).0;
    let (parsed, unknown) = parse_startup_parameters(&body[4..]).expect("valid packet");
    assert_eq!((parsed.user.as_str(), parsed.settings, unknown), ("x", settings, vec![]));

    let mut corrupted = [&(body.len() as i32 + 4).to_be_bytes()[..], &body].concat();
    source.corrupt(&mut corrupted);
    for bytes in [&corrupted[..], source.0] {
        let mut buffer = BytesMut::from(bytes);
        match startup_packet(&mut buffer) {
            Ok(Some(packet)) => {
                assert_eq!(4 + packet.len() + buffer.len(), bytes.len());
                let kind =
                    packet.get(4..).and_then(|rest| parse_startup_parameters(rest).err()).map(|error| error.kind());
                assert!(matches!(
                    kind,
                    None | Some(
                        ErrorKind::ProtocolViolation
                            | ErrorKind::InvalidEncoding
                            | ErrorKind::NotSupported
                            | ErrorKind::Syntax
                    )
                ));
            }
            Ok(None) => assert_eq!(&buffer[..], bytes),
            Err(error) => assert_eq!(error.kind(), ErrorKind::ProtocolViolation),
        }
    }
}

/// Checks parameter decoding. Any input yields either a value that round-trips in both formats, or an error of class
/// 22, 0A000 or 54000.
pub fn parameter(data: &[u8]) {
    let mut source = ChoiceSource(data);
    let scalars = [
        SqlType::Bool,
        SqlType::Int2,
        SqlType::Int4,
        SqlType::Int8,
        SqlType::Float4,
        SqlType::Float8,
        SqlType::Numeric(None),
        SqlType::Numeric(Some((38, 4))),
        SqlType::Numeric(Some((5, -2))),
        SqlType::Text,
        SqlType::Varchar(Some(3)),
        SqlType::Char(3),
        SqlType::Bytea,
        SqlType::Date,
        SqlType::Time(None),
        SqlType::Timestamp(None),
        SqlType::TimestampTz(None),
        SqlType::Interval,
        SqlType::Uuid,
        SqlType::Json,
        SqlType::Jsonb,
    ];
    let scalar = scalars[source.below(scalars.len())].clone();
    let (ty, mut bytes) = match source.below(4) {
        0 => {
            let mut body = Body::default().int(1).int(source.below(2) as i32).int(scalar.pg_oid() as i32);
            let count = source.below(4);
            body = body.int(count as i32).int(1);
            for _ in 0..count {
                let value = binary(&mut source, &scalar);
                body = if source.below(5) == 0 { body.int(-1) } else { body.int(value.len() as i32).raw(&value) };
            }
            (SqlType::Array(Box::new(scalar)), body.0)
        }
        _ => (scalar.clone(), binary(&mut source, &scalar)),
    };
    check_parameter(&ty, &bytes);
    source.corrupt(&mut bytes);
    check_parameter(&ty, &bytes);
}

/// Generates bytes that approximate the binary format of `ty`.
fn binary(source: &mut ChoiceSource<'_>, ty: &SqlType) -> Vec<u8> {
    match ty {
        SqlType::Bool => vec![source.byte()],
        SqlType::Int2 => source.array::<2>().to_vec(),
        SqlType::Int4 | SqlType::Float4 | SqlType::Date => source.array::<4>().to_vec(),
        SqlType::Uuid | SqlType::Interval => source.array::<16>().to_vec(),
        SqlType::Numeric(_) => {
            let digits = source.below(12);
            let body = Body::default().short(digits).short(source.byte() as i8 as usize);
            let body = body.short([0, 0x4000, 0xc000][source.below(3)]).short(source.below(40));
            (0..digits).fold(body, |body, _| body.short(usize::from(u16::from_be_bytes(source.array())) % 10_001)).0
        }
        SqlType::Jsonb => {
            [&[1][..], [&b"{\"a\": [1e5, null]}"[..], b"[]", b"\"\\u00e9\"", b"-0"][source.below(4)]].concat()
        }
        SqlType::Text | SqlType::Varchar(_) | SqlType::Char(_) | SqlType::Json => source.text().into_bytes(),
        SqlType::Bytea => source.bytes(20),
        _ => source.array::<8>().to_vec(),
    }
}

fn check_parameter(ty: &SqlType, bytes: &[u8]) {
    for format in [Format::Binary, Format::Text] {
        let value = match decode(ty, format, Some(bytes), &Zone::UTC) {
            Ok(value) => value,
            Err(error) => {
                let state = error.kind().sqlstate();
                assert!(state.starts_with("22") || matches!(state, "0A000" | "54000"), "{ty}: {error:?}");
                continue;
            }
        };
        let formatted = text::to_text(ty, &value);
        let again = decode(ty, Format::Text, Some(formatted.as_bytes()), &Zone::UTC);
        assert!(
            again.as_ref().is_ok_and(|again| values_equal(again, &value)),
            "{ty}: {value:?} formatted as {formatted} decodes to {again:?}"
        );
        let mut out = vec![];
        match write_binary(ty, Cell::from(&value), &Zone::UTC, &mut out) {
            Ok(()) => {
                let again = decode(ty, Format::Binary, Some(&out), &Zone::UTC);
                assert!(
                    again.as_ref().is_ok_and(|again| values_equal(again, &value)),
                    "{ty}: {value:?} in binary format decodes to {again:?}"
                );
            }
            // Jagged arrays have no binary format.
            Err(error) => assert_eq!(error.kind(), ErrorKind::NotSupported, "{ty}: {value:?}"),
        }
    }
}

/// Compares values, treating NaN as equal to NaN.
fn values_equal(a: &atoll_model::Value, b: &atoll_model::Value) -> bool {
    use atoll_model::Value::{Array, Float4, Float8};
    match (a, b) {
        (Float4(a), Float4(b)) => a == b || (a.is_nan() && b.is_nan()),
        (Float8(a), Float8(b)) => a == b || (a.is_nan() && b.is_nan()),
        (Array(a), Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| values_equal(a, b)),
        _ => a == b,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    /// Returns the proptest configuration. `PROPTEST_CASES` overrides the number of cases.
    fn cases(default: u32) -> ProptestConfig {
        let requested = std::env::var("PROPTEST_CASES").ok().and_then(|n| n.parse().ok());
        ProptestConfig::with_cases(requested.unwrap_or(default))
    }

    proptest! {
        #![proptest_config(cases(4_000))]

        #[test]
        fn messages(data in prop::collection::vec(any::<u8>(), 0..120)) {
            super::messages(&data);
        }

        #[test]
        fn stream(data in prop::collection::vec(any::<u8>(), 0..300)) {
            super::stream(&data);
        }

        #[test]
        fn startup(data in prop::collection::vec(any::<u8>(), 0..120)) {
            super::startup(&data);
        }

        #[test]
        fn parameter(data in prop::collection::vec(any::<u8>(), 0..120)) {
            super::parameter(&data);
        }
    }
}
