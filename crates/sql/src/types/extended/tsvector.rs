//! The type `tsvector`: the lexemes of a document, with their positions.
//!
//! Invariant: the lexemes are distinct, not empty and sorted bytewise. The positions of each are distinct and sorted.

use super::input::invalid_binary;
use super::scanner::Scanner;
use crate::types::Datum;
use crate::types::float::is_space;
use atoll_model::binary::Reader;
use atoll_model::{Error, ErrorKind, Result};
use smol_str::SmolStr;
use std::collections::BTreeMap;

/// The greatest position. Later words get this one.
pub(crate) const MAX_POSITION: u16 = (1 << 14) - 1;
pub(crate) const MAX_LEXEME_BYTES: usize = 2046;
/// The limit for all lexemes of a vector or a query.
pub(super) const MAX_BYTES: usize = (1 << 20) - 1;
const MAX_OCCURRENCES: usize = 256;
/// The letter of each weight.
pub(crate) const WEIGHTS: [char; 4] = ['D', 'C', 'B', 'A'];

/// Returns the weight that a letter of either case stands for.
pub(crate) fn weight_of(letter: char) -> Option<u8> {
    WEIGHTS.iter().position(|weight| weight.eq_ignore_ascii_case(&letter)).map(|index| index as u8)
}

/// One occurrence of a lexeme.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Occurrence {
    /// The number of the word, from 1.
    pub(crate) position: u16,
    /// An index into [`WEIGHTS`].
    pub(crate) weight: u8,
}

impl Occurrence {
    pub(crate) fn new(position: usize, weight: u8) -> Self {
        Occurrence { position: position.min(MAX_POSITION.into()) as u16, weight }
    }
}

/// A normalized word. It has no occurrences if its positions were stripped.
#[derive(Clone, Debug)]
pub(crate) struct Lexeme {
    pub(crate) text: SmolStr,
    pub(crate) occurrences: Vec<Occurrence>,
}

/// Collects lexemes in any order.
#[derive(Default)]
pub(crate) struct Builder {
    lexemes: BTreeMap<SmolStr, Vec<Occurrence>>,
    bytes: usize,
}

impl Builder {
    /// Adds occurrences of a lexeme. A position that occurs twice keeps its greater weight.
    pub(crate) fn add(&mut self, text: &str, occurrences: impl IntoIterator<Item = Occurrence>) -> Result<()> {
        check_lexeme(text)?;
        let known = self.lexemes.entry(text.into()).or_insert_with(|| {
            self.bytes += text.len();
            Vec::new()
        });
        let before = known.len();
        for occurrence in occurrences {
            match known.binary_search_by_key(&occurrence.position, |other| other.position) {
                Ok(index) => known[index] = known[index].max(occurrence),
                Err(index) => known.insert(index, occurrence),
            }
            known.truncate(MAX_OCCURRENCES);
        }
        self.bytes += 2 * (known.len() - before);
        if self.bytes > MAX_BYTES {
            let message = format!("string is too long for tsvector ({} bytes, max {MAX_BYTES} bytes)", self.bytes);
            return Err(Error::new(ErrorKind::ProgramLimit, message));
        }
        Ok(())
    }

    pub(crate) fn finish(self) -> TsVector {
        TsVector(self.lexemes.into_iter().map(|(text, occurrences)| Lexeme { text, occurrences }).collect())
    }
}

/// A `tsvector` value.
#[derive(Debug)]
pub struct TsVector(Vec<Lexeme>);

impl TsVector {
    pub(crate) fn lexemes(&self) -> &[Lexeme] {
        &self.0
    }

    /// Returns the lexeme `text`, or all that start with it.
    pub(crate) fn find(&self, text: &str, is_prefix: bool) -> &[Lexeme] {
        let rest = &self.0[self.0.partition_point(|lexeme| lexeme.text.as_str() < text)..];
        &rest[..rest.partition_point(|lexeme| lexeme.text == text || (is_prefix && lexeme.text.starts_with(text)))]
    }

    /// Returns the lexemes for which `edit` returns true. It may remove occurrences and change their weights.
    pub(crate) fn edited(&self, edit: impl Fn(&str, &mut Vec<Occurrence>) -> bool) -> TsVector {
        let mut lexemes = self.0.clone();
        lexemes.retain_mut(|lexeme| edit(&lexeme.text, &mut lexeme.occurrences));
        TsVector(lexemes)
    }

    /// Returns the size of PostgreSQL's representation, by which it orders vectors.
    pub(super) fn size(&self) -> usize {
        self.0.iter().fold(4 * self.0.len(), |size, lexeme| match lexeme.occurrences.len() {
            0 => size + lexeme.text.len(),
            count => (size + lexeme.text.len()).next_multiple_of(2) + 2 * (count + 1),
        })
    }

    pub(super) fn parse(text: &str) -> Result<TsVector> {
        let error = |problem: &str| Error::new(ErrorKind::Syntax, format!("{problem} in tsvector: \"{text}\""));
        let mut scanner = Scanner::new(text);
        let mut builder = Builder::default();
        while scanner.skip_space().is_some() {
            let lexeme = parse_lexeme(&mut scanner, "").ok_or_else(|| error("syntax error"))?;
            let mut occurrences = Vec::new();
            while scanner.eat(if occurrences.is_empty() { ':' } else { ',' }) {
                let position = scanner.number().ok_or_else(|| error("syntax error"))?;
                if position == 0 {
                    return Err(error("wrong position info"));
                }
                // The default weight can be followed by another.
                scanner.take_while(|c| weight_of(c) == Some(0));
                let weight = scanner.take_if(|c| c == '*' || weight_of(c).is_some());
                occurrences.push(Occurrence::new(position as usize, weight.map_or(0, |c| weight_of(c).unwrap_or(3))));
                if scanner.peek().is_some_and(|c| c != ',' && !is_space(c)) {
                    return Err(error("syntax error"));
                }
            }
            builder.add(&lexeme, occurrences)?;
        }
        Ok(builder.finish())
    }

    pub(super) fn write(&self, out: &mut String) {
        for (index, lexeme) in self.0.iter().enumerate() {
            out.extend((index > 0).then_some(' '));
            write_lexeme(&lexeme.text, out);
            for (index, occurrence) in lexeme.occurrences.iter().enumerate() {
                out.push(if index == 0 { ':' } else { ',' });
                out.push_str(itoa::Buffer::new().format(occurrence.position));
                out.extend((occurrence.weight > 0).then_some(WEIGHTS[usize::from(occurrence.weight)]));
            }
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<TsVector> {
        let mut reader = Reader::new(bytes);
        let mut builder = Builder::default();
        for _ in 0..reader.i32()?.cast_unsigned() {
            let text = decode_lexeme(&mut reader)?;
            let mut occurrences = Vec::new();
            for _ in 0..u16::from_be_bytes(reader.array()?) {
                let bits = u16::from_be_bytes(reader.array()?);
                if bits & MAX_POSITION == 0 {
                    return Err(invalid_binary());
                }
                occurrences.push(Occurrence { position: bits & MAX_POSITION, weight: (bits >> 14) as u8 });
            }
            builder.add(&text, occurrences)?;
        }
        reader.finish().map(|()| builder.finish())
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend((self.0.len() as i32).to_be_bytes());
        for lexeme in &self.0 {
            out.extend(lexeme.text.bytes().chain([0]));
            out.extend((lexeme.occurrences.len() as u16).to_be_bytes());
            for occurrence in &lexeme.occurrences {
                out.extend(((u16::from(occurrence.weight) << 14) | occurrence.position).to_be_bytes());
            }
        }
    }
}

pub(super) fn check_lexeme(text: &str) -> Result<()> {
    if text.len() <= MAX_LEXEME_BYTES {
        return Ok(());
    }
    let message = format!("word is too long ({} bytes, max {MAX_LEXEME_BYTES} bytes)", text.len());
    Err(Error::new(ErrorKind::ProgramLimit, message))
}

/// Reads a lexeme. Without quotes, it ends at whitespace, a colon or one of `delimiters`.
pub(super) fn parse_lexeme(scanner: &mut Scanner<'_>, delimiters: &str) -> Option<String> {
    let mut text = String::new();
    if scanner.eat('\'') {
        loop {
            scanner.unescape(|c| c == '\'', &mut text)?;
            scanner.take_if(|c| c == '\'')?;
            if !scanner.eat('\'') {
                break;
            }
            text.push('\'');
        }
    } else {
        text.extend(scanner.take_if(|c| c == ':'));
        scanner.unescape(|c| c == ':' || is_space(c) || delimiters.contains(c), &mut text)?;
    }
    (!text.is_empty()).then_some(text)
}

pub(super) fn write_lexeme(text: &str, out: &mut String) {
    out.push('\'');
    for c in text.chars() {
        out.extend(matches!(c, '\'' | '\\').then_some(c));
        out.push(c);
    }
    out.push('\'');
}

/// Reads a lexeme that ends with a zero byte.
pub(super) fn decode_lexeme(reader: &mut Reader<'_>) -> Result<SmolStr> {
    let mut bytes = Vec::new();
    while let [byte @ 1..=u8::MAX] = reader.array::<1>()? {
        bytes.push(byte);
    }
    if bytes.is_empty() { Err(invalid_binary()) } else { Datum::validate_utf8(&bytes).map(SmolStr::from) }
}
