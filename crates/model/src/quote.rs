//! Quotes text for use in SQL.
//!
//! Invariant: whatever the text is, the server and psql read the result as one token with exactly that text. This
//! assumes UTF-8 and `standard_conforming_strings`.

/// Returns a name in double quotes.
pub fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns a string constant in single quotes.
pub fn string(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Like [`string`], but the constant does not depend on `standard_conforming_strings`.
pub fn portable_string(text: &str) -> String {
    if text.contains('\\') { format!("E{}", string(&text.replace('\\', "\\\\"))) } else { string(text) }
}

/// Returns a dollar-quoted string. Its tag is `word`, which consists of letters, and as many `x` as the text requires.
pub fn dollar_string(text: &str, word: &str) -> String {
    // The text must not contain even the start of the delimiter, because the closing `$` could complete it.
    let start = format!("${word}");
    let paddings = text.split(start.as_str()).skip(1).map(|rest| rest.len() - rest.trim_start_matches('x').len() + 1);
    let padding = "x".repeat(paddings.max().unwrap_or(0));
    format!("{start}{padding}${text}{start}{padding}$")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dollar_string_ends_after_its_text() {
        let pieces = ["", "$", "x", "a", "$a", "$ax$", "$x$"];
        for word in ["", "a"] {
            for number in 0..pieces.len().pow(4) {
                let text = [0, 1, 2, 3].map(|place| pieces[number / pieces.len().pow(place) % pieces.len()]).concat();
                let quoted = dollar_string(&text, word);
                let (delimiter, rest) = quoted.split_at(2 + quoted[1..].find('$').unwrap_or_default());
                assert_eq!(rest.split_once(delimiter), Some((text.as_str(), "")));
            }
        }
    }

    #[test]
    fn tags_are_those_of_postgresql() {
        assert_eq!(dollar_string("$1", "function"), "$function$$1$function$");
        assert_eq!(dollar_string("$functionx", "function"), "$functionxx$$functionx$functionxx$");
    }
}
