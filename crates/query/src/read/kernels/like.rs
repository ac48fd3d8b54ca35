//! LIKE for patterns that search for text between two `%`.
//!
//! One search runs over the bytes of all rows, and only the rows that it finds are tested.
//!
//! Invariant: the pattern has no `_` and no escape character, so matching bytes is the same as matching characters.

use arrow::array::{Array, BooleanBufferBuilder, StringArray};
use arrow::buffer::BooleanBuffer;
use memchr::memmem::Finder;

#[derive(Debug)]
pub(super) struct Pattern {
    prefix: String,
    /// At least one, and none is empty.
    infixes: Vec<Finder<'static>>,
    suffix: String,
}

impl Pattern {
    pub fn new(pattern: &str) -> Option<Pattern> {
        let (prefix, rest) = pattern.split_once('%').filter(|_| !pattern.contains(['_', '\\']))?;
        let (middle, suffix) = rest.rsplit_once('%')?;
        let infixes = middle.split('%').filter(|infix| !infix.is_empty());
        let infixes: Vec<_> = infixes.map(|infix| Finder::new(infix).into_owned()).collect();
        (!infixes.is_empty()).then(|| Pattern { prefix: prefix.to_owned(), infixes, suffix: suffix.to_owned() })
    }

    /// Returns for each row whether it matches. The result is arbitrary for NULL.
    pub fn matches(&self, texts: &StringArray) -> BooleanBuffer {
        let offsets = texts.value_offsets();
        let mut matches = BooleanBufferBuilder::new(texts.len());
        let mut row = 0;
        let bytes = &texts.value_data()[..offsets[texts.len()] as usize];
        matches.append_n(texts.len(), false);
        while let Some(distance) = self.infixes[0].find(&bytes[offsets[row] as usize..]) {
            let found = offsets[row] + distance as i32;
            while offsets[row + 1] <= found {
                row += 1;
            }
            matches.set_bit(row, self.is_match(texts.value(row)));
            row += 1;
        }
        matches.finish()
    }

    fn is_match(&self, text: &str) -> bool {
        let middle = text.strip_prefix(&self.prefix).and_then(|rest| rest.strip_suffix(&self.suffix));
        let Some(mut rest) = middle.map(str::as_bytes) else { return false };
        self.infixes
            .iter()
            .all(|infix| infix.find(rest).inspect(|at| rest = &rest[at + infix.needle().len()..]).is_some())
    }
}
