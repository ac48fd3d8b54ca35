//! Splits text into statements at their terminating semicolons.
//!
//! Invariant: a semicolon inside quotes, dollar quotes, comments, parentheses or BEGIN ATOMIC does not end a
//! statement. The concatenated pieces equal the input, except for whitespace between statements.

/// An executable part of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// A statement including its semicolon, and the line on which it starts.
    Statement(String, usize),
    /// A backslash command, and its line number.
    Meta(String, usize),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Mode {
    Plain,
    Quote { escapes: bool },
    Ident,
    Dollar(String),
    LineComment,
    BlockComment(usize),
}

/// Accumulates lines until they form complete statements.
#[derive(Debug)]
pub struct Splitter {
    text: String,
    first_line: usize,
    line: usize,
    mode: Mode,
    parens: usize,
    /// The number of ENDs that the body of a function still needs.
    blocks: usize,
}

impl Default for Splitter {
    fn default() -> Self {
        Self { text: String::new(), first_line: 1, line: 0, mode: Mode::Plain, parens: 0, blocks: 0 }
    }
}

impl Splitter {
    /// Adds one line, without its newline, and returns the pieces that it completes.
    pub fn push(&mut self, line: &str) -> Vec<Piece> {
        self.line += 1;
        let mut pieces = Vec::new();
        if line.trim_start().starts_with('\\') && has_only_comments(&self.text) {
            self.clear();
            pieces.push(Piece::Meta(line.trim().to_owned(), self.line));
            return pieces;
        }
        if self.is_empty() {
            self.clear();
        }
        let chars: Vec<char> = line.chars().chain(std::iter::once('\n')).collect();
        let mut i = 0;
        while i < chars.len() {
            if self.text.is_empty() {
                if chars[i].is_whitespace() {
                    i += 1;
                    continue;
                }
                self.first_line = self.line;
            }
            if self.mode == Mode::Plain && self.parens == 0 && !is_in_name(chars[i]) {
                self.end_word();
            }
            let consumed = self.step(&chars[i..]);
            let ends = self.mode == Mode::Plain && self.parens + self.blocks == 0 && chars[i] == ';' && consumed == 1;
            self.text.extend(&chars[i..i + consumed]);
            i += consumed;
            if ends {
                pieces.push(Piece::Statement(std::mem::take(&mut self.text), self.first_line));
            }
        }
        pieces
    }

    /// Counts the block that the word at the end of the text opens or closes.
    fn end_word(&mut self) {
        let (before, word) = last_word(&self.text);
        let is = |keyword: &str| word.eq_ignore_ascii_case(keyword);
        let opens_body = is("atomic") && last_word(before.trim_end()).1.eq_ignore_ascii_case("begin");
        if opens_body || (is("case") && self.blocks > 0) {
            self.blocks += 1;
        } else if is("end") {
            self.blocks = self.blocks.saturating_sub(1);
        }
    }

    /// Advances the lexer state over the next characters, and returns how many were consumed.
    fn step(&mut self, remaining: &[char]) -> usize {
        let c = remaining[0];
        let next = remaining.get(1).copied();
        match &mut self.mode {
            Mode::Plain => match (c, next) {
                ('\'', _) => {
                    let escapes = self.text.ends_with(['e', 'E'])
                        && !self.text.chars().rev().nth(1).is_some_and(|c| c.is_alphanumeric() || c == '_');
                    self.mode = Mode::Quote { escapes };
                }
                ('"', _) => self.mode = Mode::Ident,
                ('-', Some('-')) => self.mode = Mode::LineComment,
                ('/', Some('*')) => {
                    self.mode = Mode::BlockComment(1);
                    return 2;
                }
                ('$', _) if !self.text.ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == '$') => {
                    if let Some(tag) = dollar_tag(remaining) {
                        let length = tag.chars().count();
                        self.mode = Mode::Dollar(tag);
                        return length;
                    }
                }
                ('(', _) => self.parens += 1,
                (')', _) => self.parens = self.parens.saturating_sub(1),
                _ => {}
            },
            Mode::Quote { escapes: true } if c == '\\' && next.is_some_and(|c| c != '\n') => {
                return 2;
            }
            Mode::Quote { .. } if c == '\'' && next == Some('\'') => return 2,
            Mode::Quote { .. } if c == '\'' => self.mode = Mode::Plain,
            Mode::Ident if c == '"' => self.mode = Mode::Plain,
            Mode::Dollar(tag) if tag.chars().zip(remaining).all(|(a, b)| a == *b) => {
                let length = tag.chars().count();
                // `zip` stops at the shorter input, so check that the whole tag matched.
                if remaining.len() >= length {
                    self.mode = Mode::Plain;
                    return length;
                }
            }
            Mode::LineComment if matches!(c, '\n' | '\r') => self.mode = Mode::Plain,
            Mode::BlockComment(depth) => match (c, next) {
                ('/', Some('*')) => {
                    *depth += 1;
                    return 2;
                }
                ('*', Some('/')) => {
                    *depth -= 1;
                    if *depth == 0 {
                        self.mode = Mode::Plain;
                    }
                    return 2;
                }
                _ => {}
            },
            _ => {}
        }
        1
    }

    /// Returns true if only whitespace is pending.
    pub fn is_empty(&self) -> bool {
        self.mode == Mode::Plain && self.text.trim().is_empty()
    }

    /// Discards the pending text.
    pub fn clear(&mut self) {
        self.text.clear();
        self.mode = Mode::Plain;
        (self.parens, self.blocks) = (0, 0);
    }

    /// At the end of the input, returns the last statement if it has no terminating semicolon. Returns `None` if only
    /// comments remain.
    pub fn finish(&mut self) -> Option<Piece> {
        let text = std::mem::take(&mut self.text);
        self.clear();
        (!has_only_comments(&text)).then(|| Piece::Statement(text.trim_end().to_owned(), self.first_line))
    }

    /// Returns the character that psql's prompt shows for the current lexer state.
    pub fn prompt_char(&self) -> char {
        match &self.mode {
            Mode::Quote { .. } => '\'',
            Mode::Ident => '"',
            Mode::Dollar(_) => '$',
            Mode::BlockComment(_) => '*',
            _ if self.parens > 0 => '(',
            _ if self.is_empty() => '=',
            _ => '-',
        }
    }
}

fn has_only_comments(text: &str) -> bool {
    text.split(['\n', '\r']).all(|line| line.trim().is_empty() || line.trim_start().starts_with("--"))
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '$' | '.')
}

/// Splits a text before the possibly qualified name at its end.
fn last_word(text: &str) -> (&str, &str) {
    text.split_at(text.trim_end_matches(is_in_name).len())
}

fn dollar_tag(remaining: &[char]) -> Option<String> {
    let end = remaining.iter().skip(1).position(|c| *c == '$')? + 1;
    let name = &remaining[1..end];
    let valid = name.iter().all(|c| c.is_alphanumeric() || *c == '_') && !name.first().is_some_and(|c| c.is_numeric());
    valid.then(|| remaining[..=end].iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(text: &str) -> Vec<String> {
        let mut splitter = Splitter::default();
        let mut pieces: Vec<Piece> = text.lines().flat_map(|l| splitter.push(l)).collect();
        pieces.extend(splitter.finish());
        pieces
            .into_iter()
            .map(|p| match p {
                Piece::Statement(s, line) => format!("{line}:{s}"),
                Piece::Meta(s, line) => format!("{line}:{s}"),
            })
            .collect()
    }

    #[test]
    fn semicolons_end_statements_only_at_top_level() {
        assert_eq!(split("SELECT 1; SELECT 2;"), ["1:SELECT 1;", "1:SELECT 2;"]);
        assert_eq!(split("SELECT ';', \";\" -- ;\n;"), ["1:SELECT ';', \";\" -- ;\n;"]);
        assert_eq!(split("SELECT E'\\';', 'a\\';"), ["1:SELECT E'\\';', 'a\\';"]);
        assert_eq!(split("/* ; /* ; */ ; */ SELECT 1;"), ["1:/* ; /* ; */ ; */ SELECT 1;"]);
        assert_eq!(
            split("CREATE PROCEDURE p() BEGIN\nATOMIC SELECT CASE WHEN t.end THEN 1 END; END; BEGIN; END;").len(),
            3
        );
        assert_eq!(split("DO $x$ a; $y$ b; $x$; SELECT $1;"), ["1:DO $x$ a; $y$ b; $x$;", "1:SELECT $1;"]);
        assert_eq!(split("CREATE RULE r AS (a; b);"), ["1:CREATE RULE r AS (a; b);"]);
        assert_eq!(split("SELECT E'a''\\'; b';"), ["1:SELECT E'a''\\'; b';"]);
        assert_eq!(split("SELECT 'it''s; one';"), ["1:SELECT 'it''s; one';"]);
    }

    #[test]
    fn counts_lines_and_keeps_unterminated_statement() {
        assert_eq!(split("\n\nSELECT\n1;\n\\dt\nSELECT 2"), ["3:SELECT\n1;", "5:\\dt", "6:SELECT 2"]);
        assert_eq!(split("-- a\rSELECT 1;\r-- b\rSELECT 2"), ["1:-- a\rSELECT 1;", "1:-- b\rSELECT 2"]);
        assert_eq!(split("-- nothing\n\n"), Vec::<String>::new());
    }

    #[test]
    fn prompt_shows_lexer_state() {
        for (text, c) in [("", '='), ("SELECT", '-'), ("SELECT 'a", '\''), ("f(", '('), ("$$ x", '$'), ("/* a", '*')] {
            let mut splitter = Splitter::default();
            splitter.push(text);
            assert_eq!(splitter.prompt_char(), c, "{text}");
        }
    }
}
