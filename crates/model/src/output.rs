//! The buffers that values are printed to, and the excerpts of values in error messages.
//!
//! Invariant: only valid UTF-8 is appended to a [`Sink`].

/// The maximum number of characters of a value that a message quotes.
const MAX_EXCERPT_CHARS: usize = 200;

/// Truncates `text` to the length that a message quotes.
pub fn excerpt(text: &str) -> String {
    match text.char_indices().nth(MAX_EXCERPT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_string(),
    }
}

/// A buffer for text. It lets one printer fill both strings and protocol messages without a copy.
pub trait Sink {
    /// Appends a string.
    fn push_str(&mut self, text: &str);

    /// Appends ASCII characters.
    fn push_ascii<const N: usize>(&mut self, bytes: [u8; N]);

    /// Appends a character.
    #[inline]
    fn push(&mut self, c: char) {
        if c.is_ascii() { self.push_ascii([c as u8]) } else { self.push_str(c.encode_utf8(&mut [0; 4])) }
    }

    /// Appends several strings.
    #[inline]
    fn push_all<'a>(&mut self, texts: impl IntoIterator<Item = &'a str>) {
        texts.into_iter().for_each(|text| self.push_str(text));
    }
}

impl Sink for String {
    #[inline]
    fn push_str(&mut self, text: &str) {
        *self += text;
    }

    #[inline]
    fn push_ascii<const N: usize>(&mut self, bytes: [u8; N]) {
        self.extend(bytes.map(char::from));
    }
}

impl Sink for Vec<u8> {
    #[inline]
    fn push_str(&mut self, text: &str) {
        self.extend_from_slice(text.as_bytes());
    }

    #[inline]
    fn push_ascii<const N: usize>(&mut self, bytes: [u8; N]) {
        self.extend_from_slice(&bytes);
    }
}
