//! Quotes text for use in SQL, and reads lists of quoted names.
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

/// Splits a comma-separated list of identifiers. Returns `None` if it is malformed.
pub fn split_identifiers(list: &str) -> Option<Vec<String>> {
    let mut names = vec![];
    let mut rest = list.trim();
    while !rest.is_empty() {
        if !names.is_empty() {
            rest = rest.strip_prefix(',')?.trim_start();
        }
        let mut parts = vec![];
        while let Some(quoted) = rest.strip_prefix('"') {
            let (part, after) = quoted.split_once('"')?;
            parts.push(part);
            rest = after;
        }
        if parts.is_empty() {
            let name = rest.split(|c: char| c == ',' || c.is_whitespace()).next().filter(|name| !name.is_empty())?;
            names.push(name.to_ascii_lowercase());
            rest = &rest[name.len()..];
        } else {
            names.push(parts.join("\""));
        }
        rest = rest.trim_start();
    }
    Some(names)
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
    fn lists_are_folded_and_unquoted() {
        assert_eq!(split_identifiers(r#" App ,"A,""b", "" "#), Some(["app", "A,\"b", ""].map(String::from).into()));
        for list in ["a b", "a,", ",a", "\"a", "\"a\"b"] {
            assert_eq!(split_identifiers(list), None, "{list}");
        }
    }

    #[test]
    fn every_short_list_survives_quoting() {
        for seed in 0..5_usize.pow(6) {
            let list: String = (0..6).map(|digit| ['"', ',', ' ', 'A', 'é'][seed / 5_usize.pow(digit) % 5]).collect();
            let Some(names) = split_identifiers(&list) else { continue };
            let quoted: Vec<_> = names.iter().map(|name| format!("\"{}\"", name.replace('"', "\"\""))).collect();
            assert_eq!(split_identifiers(&quoted.join(",")), Some(names), "{list}");
        }
    }

    #[test]
    fn tags_are_those_of_postgresql() {
        assert_eq!(dollar_string("$1", "function"), "$function$$1$function$");
        assert_eq!(dollar_string("$functionx", "function"), "$functionxx$$functionx$functionxx$");
    }
}
