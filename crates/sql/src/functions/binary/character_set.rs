//! The names of character encodings, and conversions between UTF8, LATIN1 and SQL_ASCII.
//!
//! Invariant: PostgreSQL's other encodings are recognized, and converting from or to them is 0A000.

use crate::functions::registry::{Registry, scalar_functions};
use crate::types::Datum;
use atoll_model::{Error, ErrorKind, Result, check_value_size};

/// The name of each encoding and the maximum number of bytes in a character, by PostgreSQL's encoding ID.
#[rustfmt::skip]
const ENCODINGS: [(&str, i32); 42] = [
    ("SQL_ASCII", 1), ("EUC_JP", 3), ("EUC_CN", 3), ("EUC_KR", 3), ("EUC_TW", 4), ("EUC_JIS_2004", 3), ("UTF8", 4),
    ("MULE_INTERNAL", 4), ("LATIN1", 1), ("LATIN2", 1), ("LATIN3", 1), ("LATIN4", 1), ("LATIN5", 1), ("LATIN6", 1),
    ("LATIN7", 1), ("LATIN8", 1), ("LATIN9", 1), ("LATIN10", 1), ("WIN1256", 1), ("WIN1258", 1), ("WIN866", 1),
    ("WIN874", 1), ("KOI8R", 1), ("WIN1251", 1), ("WIN1252", 1), ("ISO_8859_5", 1), ("ISO_8859_6", 1),
    ("ISO_8859_7", 1), ("ISO_8859_8", 1), ("WIN1250", 1), ("WIN1253", 1), ("WIN1254", 1), ("WIN1255", 1),
    ("WIN1257", 1), ("KOI8U", 1), ("SJIS", 2), ("BIG5", 2), ("GBK", 2), ("UHC", 2), ("GB18030", 4), ("JOHAB", 3),
    ("SHIFT_JIS_2004", 2),
];

/// Other names of encodings, without punctuation. Each `WIN…` with a number may also be written `WINDOWS…`.
#[rustfmt::skip]
const ALIASES: [(&str, &str); 24] = [
    ("ABC", "WIN1258"), ("ALT", "WIN866"), ("ISO88591", "LATIN1"), ("ISO88592", "LATIN2"), ("ISO88593", "LATIN3"),
    ("ISO88594", "LATIN4"), ("ISO88599", "LATIN5"), ("ISO885910", "LATIN6"), ("ISO885913", "LATIN7"),
    ("ISO885914", "LATIN8"), ("ISO885915", "LATIN9"), ("ISO885916", "LATIN10"), ("KOI8", "KOI8R"), ("MSKANJI", "SJIS"),
    ("SHIFTJIS", "SJIS"), ("TCVN", "WIN1258"), ("TCVN5712", "WIN1258"), ("UNICODE", "UTF8"), ("VSCII", "WIN1258"),
    ("WIN", "WIN1251"), ("WIN932", "SJIS"), ("WIN936", "GBK"), ("WIN949", "UHC"), ("WIN950", "BIG5"),
];

/// The results of `to_ascii` for the bytes from 0x80 and from 0xC0, observed in an SQL_ASCII database of PostgreSQL.
#[rustfmt::skip]
const ASCII_FORMS: [(&str, [&[u8; 64]; 2]); 4] = [
    ("LATIN1", [b"                                  cL Y  \"Ca  -R     'u .,      ?",
        b"AAAAAAACEEEEIIII NOOOOOxOUUUUYTBaaaaaaaceeeeiiii nooooo/ouuuuyty"]),
    ("LATIN2", [b"                                 A L LS \"SSTZ-ZZ a,l'ls ,sstz\"zz",
        b"RAAAALCCCEEEEIIDDNNOOOOxRUUUUYTBraaaalccceeeeiiddnnoooo/ruuuuyt."]),
    ("LATIN9", [b"                                  cL YS sCa  -R     Zu .z   EeY?",
        b"AAAAAAACEEEEIIII NOOOOOxOUUUUYTBaaaaaaaceeeeiiii nooooo/ouuuuyty"]),
    ("WIN1250", [b"  ' \"    %S<STZZ `'\"\".--  s>stzz   L A  \"CS  -RZ  ,l'u .,as L\"lz",
        b"RAAAALCCCEEEEIIDDNNOOOOxRUUUUYTBraaaalccceeeeiiddnnoooo/ruuuuyt "]),
];

pub(super) fn register(registry: &mut Registry) {
    scalar_functions! { registry, call;
        "pg_convert" (bytes: &[u8], source: &str, target: &str) => convert(bytes, source, target)?;
        "pg_convert_to" (text: &str, target: &str) => convert(text.as_bytes(), "UTF8", target)?;
        "pg_convert_from" (bytes: &[u8], source: &str) => convert_from(bytes, source)?;
        "length_in_encoding" (bytes: &[u8], name: &str) => Encoding::named(name, "encoding")?.length(bytes)? as i32;
        "to_ascii_enc" (text: &str, id: i32) => to_ascii(text, properties(id).ok_or_else(|| undefined(id, "code"))?.0)?;
        "to_ascii_encname" (text: &str, name: &str) =>
            to_ascii(text, ENCODINGS[encoding_id(name).ok_or_else(|| undefined(name, "name"))?].0)?;
        "PG_char_to_encoding" (name: &str) => encoding_id(name).map_or(-1, |id| id as i32);
        "PG_encoding_to_char" (id: i32) => properties(id).map_or("", |(name, _)| name);
        "pg_encoding_max_length_sql" (id: i32) => properties(id).map(|(_, max_bytes)| max_bytes);
    }
}

fn undefined(encoding: impl std::fmt::Display, form: &str) -> Error {
    Error::new(ErrorKind::UndefinedObject, format!("{encoding} is not a valid encoding {form}"))
}

/// As in PostgreSQL, each byte of `text` is read as a character of `encoding`, without a conversion from UTF8.
fn to_ascii(text: &str, encoding: &str) -> Result<String> {
    let Some((_, forms)) = ASCII_FORMS.iter().find(|(name, _)| *name == encoding) else {
        return Err(Error::unsupported(format!("encoding conversion from {encoding} to ASCII not supported")));
    };
    let plain = |byte: u8| usize::from(byte).checked_sub(0x80).map_or(byte, |index| forms[index / 64][index % 64]);
    Ok(text.bytes().map(plain).map(char::from).collect())
}

fn properties(id: i32) -> Option<(&'static str, i32)> {
    ENCODINGS.get(usize::try_from(id).ok()?).copied()
}

/// Looks up a name, ignoring case and punctuation.
fn encoding_id(name: &str) -> Option<usize> {
    fn normalized(name: &str) -> impl Iterator<Item = char> {
        name.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_uppercase())
    }
    let mut name: String = normalized(name).collect();
    if name.starts_with("WINDOWS") && name != "WINDOWS" {
        name = name.replacen("WINDOWS", "WIN", 1);
    }
    let canonical = ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name.as_str(), |(_, target)| *target);
    ENCODINGS.iter().position(|(known, _)| normalized(known).eq(canonical.chars()))
}

/// An encoding that can be converted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Latin1,
    /// Bytes without a declared meaning, which are never converted.
    SqlAscii,
}

impl Encoding {
    /// Looks up an encoding. `role` describes the argument in the error message.
    fn named(name: &str, role: &str) -> Result<Encoding> {
        match encoding_id(name).map(|id| ENCODINGS[id].0) {
            Some("UTF8") => Ok(Encoding::Utf8),
            Some("LATIN1") => Ok(Encoding::Latin1),
            Some("SQL_ASCII") => Ok(Encoding::SqlAscii),
            Some(other) => Err(Error::unsupported(format!("encoding \"{other}\" is not supported"))),
            None => Err(Error::invalid_value(format!("invalid {role} name \"{name}\""))),
        }
    }

    /// Validates `bytes` and returns the number of characters.
    fn length(self, bytes: &[u8]) -> Result<usize> {
        let name = match self {
            Encoding::Utf8 => return Ok(Datum::validate_utf8(bytes)?.chars().count()),
            Encoding::Latin1 => "LATIN1",
            Encoding::SqlAscii => "SQL_ASCII",
        };
        if bytes.contains(&0) {
            let message = format!("invalid byte sequence for encoding \"{name}\": 0x00");
            return Err(Error::new(ErrorKind::InvalidEncoding, message));
        }
        Ok(bytes.len())
    }
}

fn convert(bytes: &[u8], source: &str, target: &str) -> Result<Vec<u8>> {
    let source = Encoding::named(source, "source encoding")?;
    let target = Encoding::named(target, "destination encoding")?;
    source.length(bytes)?;
    match (source, target) {
        (Encoding::Utf8, Encoding::Latin1) => Datum::validate_utf8(bytes)?.chars().map(to_latin1).collect(),
        (Encoding::Latin1, Encoding::Utf8) => {
            check_value_size(bytes.iter().map(|&byte| char::from(byte).len_utf8()).sum())?;
            Ok(bytes.iter().map(|&byte| char::from(byte)).collect::<String>().into_bytes())
        }
        (Encoding::SqlAscii, _) => target.length(bytes).map(|_| bytes.to_vec()),
        _ => Ok(bytes.to_vec()),
    }
}

fn convert_from(bytes: &[u8], source: &str) -> Result<Datum> {
    let converted = convert(bytes, source, "UTF8")?;
    Datum::validate_utf8(&converted).map(Datum::from)
}

fn to_latin1(c: char) -> Result<u8> {
    u8::try_from(c).map_err(|_| {
        let bytes: Vec<String> = c.to_string().bytes().map(|byte| format!("{byte:#04x}")).collect();
        let message = format!(
            "character with byte sequence {} in encoding \"UTF8\" has no equivalent in encoding \"LATIN1\"",
            bytes.join(" ")
        );
        Error::new(ErrorKind::UntranslatableCharacter, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_have_postgresql_ids() {
        let ids = ["utf-8", "Unicode", "ISO-8859-1", "iso88595", "windows932", "shift_jis_2004", "windows", ""];
        assert_eq!(ids.map(encoding_id), [Some(6), Some(6), Some(8), Some(25), Some(35), Some(41), None, None]);
    }

    #[test]
    fn conversions_match_postgresql() -> Result<()> {
        assert_eq!(convert("é".as_bytes(), "utf8", "latin1")?, [0xe9]);
        assert_eq!(convert_from(&[0xe9], "latin1")?, Datum::from("é"));
        assert_eq!(convert(&[0xff], "sql_ascii", "latin1")?, [0xff]);
        let cases: [(&[u8], &str, &str, &str); 5] = [
            ("€".as_bytes(), "utf8", "latin1", "22P05"),
            (&[0xff], "sql_ascii", "utf8", "22021"),
            (&[0], "latin1", "sql_ascii", "22021"),
            (&[], "utf8", "x", "22023"),
            (&[], "win1252", "utf8", "0A000"),
        ];
        for (bytes, source, target, state) in cases {
            assert_eq!(convert(bytes, source, target).map_err(|error| error.kind().sqlstate()), Err(state));
        }
        Ok(())
    }
}
