//! Splits the text of rules or maps into lines, fields and tokens, as PostgreSQL does.

use atoll_model::{Error, ErrorKind, Result};

/// The longest text. Every change of the catalog carries it, and every login may search it.
const MAX_TEXT_BYTES: usize = 128 << 10;

/// A name, a keyword or an option.
#[derive(Clone)]
pub(crate) struct Token {
    pub(crate) text: String,
    /// True if the token begins with a double quote, and is therefore no keyword.
    pub(crate) is_quoted: bool,
}

impl Token {
    /// Returns the text if it can be a keyword.
    pub(crate) fn keyword(&self) -> Option<&str> {
        (!self.is_quoted).then_some(self.text.as_str())
    }
}

/// The fields of a line that have not been read yet. Each is a non-empty list of tokens.
pub(crate) struct Fields(std::vec::IntoIter<Vec<Token>>);

impl Fields {
    /// Returns the next field. An error calls it `what`.
    pub(crate) fn list(&mut self, what: &str) -> Result<Vec<Token>> {
        self.0.next().ok_or_else(|| invalid(format!("end-of-line before {what}")))
    }

    /// Like [`Fields::list`], for a field with one token.
    pub(crate) fn single(&mut self, what: &str) -> Result<Token> {
        let tokens = <[Token; 1]>::try_from(self.list(what)?);
        let [token] = tokens.map_err(|_| invalid(format!("multiple values specified for {what}")))?;
        Ok(token)
    }

    /// Returns the tokens of all remaining fields.
    pub(crate) fn rest(self) -> Vec<Token> {
        self.0.flatten().collect()
    }
}

/// Returns the error for a line that PostgreSQL refuses too.
pub(crate) fn invalid(message: impl Into<String>) -> Error {
    let message: String = message.into();
    Error::new(ErrorKind::ConfigurationFile, message)
}

/// Calls `parse` with the number and the fields of each line that has any. An error names the line and the `setting`.
pub(crate) fn parse_each<T>(text: &str, setting: &str, parse: fn(u32, Fields) -> Result<T>) -> Result<Vec<T>> {
    if text.len() > MAX_TEXT_BYTES {
        let message = format!("{setting} is longer than {} kB", MAX_TEXT_BYTES >> 10);
        return Err(Error::new(ErrorKind::ProgramLimit, message));
    }
    let mut parsed = Vec::new();
    let mut lines = text.split('\n').map(|line| line.trim_end_matches('\r')).zip(1_u32..);
    while let Some((mut part, number)) = lines.next() {
        let mut line = String::new();
        // A backslash continues even a comment or a quoted token.
        while let Some(start) = part.strip_suffix('\\') {
            line.push_str(start);
            part = lines.next().map_or("", |(next, _)| next);
        }
        line.push_str(part);
        let located = |error: Error| error.context(format!("line {number} of {setting}"));
        let fields = split(&line).map_err(located)?;
        if !fields.is_empty() {
            check_no_inclusion(&fields).map_err(located)?;
            parsed.push(parse(number, Fields(fields.into_iter())).map_err(located)?);
        }
    }
    Ok(parsed)
}

fn split(line: &str) -> Result<Vec<Vec<Token>>> {
    let mut fields: Vec<Vec<Token>> = Vec::new();
    let mut field: Vec<Token> = Vec::new();
    let mut token: Option<Token> = None;
    let mut is_in_quotes = false;
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '#' if !is_in_quotes => break,
            // Only a comma directly after a token continues the field.
            ',' if !is_in_quotes => field.extend(token.take()),
            ' ' | '\t' | '\r' if !is_in_quotes => {
                if let Some(last) = token.take() {
                    field.push(last);
                    fields.push(std::mem::take(&mut field));
                }
            }
            _ => {
                let own = token.get_or_insert_with(|| Token { text: String::new(), is_quoted: character == '"' });
                if character != '"' || (is_in_quotes && characters.next_if_eq(&'"').is_some()) {
                    own.text.push(character);
                } else {
                    is_in_quotes = !is_in_quotes;
                }
            }
        }
    }
    if is_in_quotes {
        return Err(invalid("unterminated double quote"));
    }
    field.extend(token);
    if !field.is_empty() {
        fields.push(field);
    }
    Ok(fields)
}

fn check_no_inclusion(fields: &[Vec<Token>]) -> Result<()> {
    let refuse = |what: &str| {
        Err(Error::unsupported(format!("{what} is not supported")).hint("Insert the contents of the file instead."))
    };
    if let [first, _] = fields
        && let directive @ ("include" | "include_if_exists" | "include_dir") = first[0].text.as_str()
    {
        return refuse(&format!("the directive \"{directive}\""));
    }
    let mut keywords = fields.iter().flatten().filter_map(Token::keyword);
    if keywords.any(|text| text.len() > 1 && text.starts_with('@')) {
        return refuse("including a file with \"@\"");
    }
    Ok(())
}
