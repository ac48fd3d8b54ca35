//! The layout of a CSV file: its delimiter, its columns, and any extra fields or delimiters in its lines.
//!
//! Invariant: an ambiguous layout is never guessed. The header is matched against the table's columns. If that does not
//! decide, the user must specify the layout.

use super::encoding;
use super::records::split_fields;

/// The [`TableColumn::data_type`] of the arrays of `json` and `jsonb`.
pub const JSON_ARRAY: &str = "json[]";

/// The [`TableColumn::data_type`] of the arrays of strings. Other arrays have `ARRAY`.
pub const TEXT_ARRAY: &str = "text[]";

/// The properties of a table column that a load depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableColumn {
    /// The column's name.
    pub name: String,
    /// The column's type as named in `information_schema`, [`JSON_ARRAY`] or [`TEXT_ARRAY`].
    pub data_type: String,
    /// True if the column accepts NULL.
    pub nullable: bool,
}

impl TableColumn {
    /// True if `name` differs from the column's name at most in ASCII case and surrounding blanks.
    fn is_named(&self, name: &str) -> bool {
        self.name == name || self.name.eq_ignore_ascii_case(name.trim())
    }
}

/// The delimiters that can be detected.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// Number of lines searched for a header, to suggest `--skip-lines`.
const HEADER_SEARCH_LINES: usize = 50;

/// The layout options from the command line.
#[derive(Clone, Copy, Debug)]
pub struct LayoutOptions<'a> {
    /// The table's name, for messages.
    pub table: &'a str,
    /// The delimiter.
    pub delimiter: Option<u8>,
    /// The file's columns, if they are not taken from its header.
    pub columns: &'a [String],
    /// The text that represents NULL.
    pub null: &'a str,
    /// True if fields that match no column are skipped.
    pub ignore_extra: bool,
}

/// The layout of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Layout {
    /// The field delimiter.
    pub delimiter: u8,
    /// The table's columns for the fields that are loaded, in the file's order.
    pub columns: Vec<TableColumn>,
    /// For each field of a row, whether it is loaded.
    pub loaded: Vec<bool>,
    /// The names of the fields that are skipped.
    pub skipped: Vec<String>,
    /// The largest number of unnamed fields that may be skipped at the end of a row.
    max_unnamed: usize,
    /// The number of delimiters after the last field of each line.
    trailing: usize,
    /// True if a line without values cannot be a row, because one of the loaded columns is NOT NULL. Such a line is
    /// skipped.
    needs_values: bool,
}

impl Layout {
    /// Determines the layout from the options and, if there is one, the header.
    pub fn new(header: Option<&[u8]>, table: &[TableColumn], options: &LayoutOptions<'_>) -> Result<Self, String> {
        let header_of = |names: Vec<String>| Header { delimiter: b',', names, unnamed: usize::MAX };
        let Header { delimiter, names, unnamed } = match header {
            Some(header) if options.columns.is_empty() => read_header(header, table, options.delimiter)?,
            _ if options.columns.is_empty() => header_of(table.iter().map(|c| c.name.clone()).collect()),
            _ => header_of(options.columns.to_vec()),
        };
        let delimiter = options.delimiter.unwrap_or(delimiter);
        let mut columns = Vec::new();
        let mut loaded = Vec::new();
        let mut skipped = Vec::new();
        for name in &names {
            // A loose match does not count if another field has the column's name. For example, `_id` is an extra
            // column if the file also has `id`.
            let position = find_column(table, name)
                .filter(|&i| table[i].is_named(name) || !names.iter().any(|other| table[i].is_named(other)));
            loaded.push(position.is_some());
            match position {
                Some(position) => columns.push(table[position].clone()),
                None => skipped.push(name.clone()),
            }
        }
        if let Some(name) = skipped.first().filter(|_| !options.ignore_extra || columns.is_empty()) {
            let column_names: Vec<&str> = table.iter().map(|c| c.name.as_str()).collect();
            let advice = if columns.is_empty() {
                "Use --no-header if the first line is data"
            } else {
                "Skip extra columns with --ignore-extra"
            };
            return Err(format!(
                "table {} has no column \"{name}\"; it has {}. {advice}, name the file's columns with --columns, \
                 or specify the delimiter with --delimiter",
                options.table,
                column_names.join(", ")
            ));
        }
        let needs_values = options.null.is_empty() && loaded.len() > 1 && columns.iter().any(|c| !c.nullable);
        let max_unnamed = if options.ignore_extra { unnamed } else { 0 };
        Ok(Self { delimiter, columns, loaded, skipped, max_unnamed, trailing: 0, needs_values })
    }

    /// Detects from the first row whether rows end with unnamed fields to skip, or with trailing delimiters as in TPC-H
    /// files.
    pub fn inspect_first_row(&mut self, row: &[u8]) {
        let extra_fields = count_fields(row, self.delimiter).saturating_sub(self.loaded.len());
        if extra_fields <= self.max_unnamed {
            self.loaded.resize(self.loaded.len() + extra_fields, false);
        } else if ends_with(row.strip_suffix(b"\n").unwrap_or(row), self.delimiter, extra_fields) {
            self.trailing = extra_fields;
        }
    }

    /// Suggests another delimiter if the current one does not split the first row.
    pub fn suggest_delimiter(&self, row: &[u8]) -> Option<char> {
        if self.loaded.len() < 2 || count_fields(row, self.delimiter) > 1 {
            return None;
        }
        DELIMITERS.into_iter().find(|d| count_fields(row, *d) > 1).map(char::from)
    }

    /// Returns a record's row without its line ending, or `None` for a blank record.
    #[inline]
    pub fn row<'a>(&self, record: &'a [u8]) -> Option<&'a [u8]> {
        let line = record.strip_suffix(b"\n").unwrap_or(record);
        let blank = |b: &u8| b.is_ascii_whitespace() && *b != self.delimiter;
        if (self.loaded.len() > 1 && line.iter().all(blank))
            || (self.needs_values && line.iter().all(|b| *b == self.delimiter || blank(b)))
        {
            return None;
        }
        // All quotes are closed at the end of a record, so a trailing delimiter is never quoted.
        let has_trailing = self.trailing > 0 && ends_with(line, self.delimiter, self.trailing);
        Some(if has_trailing { &line[..line.len() - self.trailing] } else { line })
    }
}

/// Returns the delimiter from a first line such as `sep=;`, as used by Excel.
pub fn separator_line(record: &[u8]) -> Option<u8> {
    let line = record.strip_suffix(b"\n")?;
    let line = line.strip_prefix(b"\"").and_then(|l| l.strip_suffix(b"\"")).unwrap_or(line);
    match line {
        [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter] => Some(*delimiter),
        _ => None,
    }
}

/// Returns the number of the line in `head`, from `first_line` on, that names the most columns of the table.
pub fn find_header(head: &[u8], first_line: u64, table: &[TableColumn], delimiter: Option<u8>) -> Option<u64> {
    let lines = (1u64..).zip(head.split(|byte| *byte == b'\n')).skip_while(|&(line, _)| line < first_line);
    let mut best = None;
    let mut best_match_count = 0;
    for (line, text) in lines.take(HEADER_SEARCH_LINES) {
        let match_count = read_header(text, table, delimiter).map_or(0, |header| header.count_matching_columns(table));
        if match_count > best_match_count {
            (best, best_match_count) = (Some(line), match_count);
        }
    }
    best
}

/// A header, split at one delimiter.
struct Header {
    delimiter: u8,
    names: Vec<String>,
    /// The number of fields without a name that follow `names`.
    unnamed: usize,
}

impl Header {
    fn count_matching_columns(&self, table: &[TableColumn]) -> usize {
        self.names.iter().filter(|name| find_column(table, name).is_some()).count()
    }
}

/// Splits a header using the delimiter that yields the table's column names.
fn read_header(header: &[u8], table: &[TableColumn], fixed_delimiter: Option<u8>) -> Result<Header, String> {
    let candidates = fixed_delimiter.map_or(DELIMITERS.to_vec(), |delimiter| vec![delimiter]);
    let mut parsed_headers = Vec::new();
    for delimiter in candidates {
        let record = fields(header, delimiter).ok_or("could not parse the header")?;
        let names =
            record.iter().map(|name| std::str::from_utf8(name).map(str::to_owned)).collect::<Result<Vec<_>, _>>();
        let mut names = names.map_err(|_| format!("the header is not valid UTF-8; {}", encoding::HINT))?;
        while names.len() > 1 && names.last().is_some_and(|name| name.trim().is_empty()) {
            names.pop();
        }
        let candidate = Header { delimiter, unnamed: record.len() - names.len(), names };
        let match_count = candidate.count_matching_columns(table);
        parsed_headers.push((match_count == candidate.names.len(), match_count, candidate));
    }
    let full_matches = parsed_headers.iter().filter(|(is_full_match, ..)| *is_full_match).count();
    // Several matching delimiters are ambiguous, unless the comma (the first candidate) is one of them. The comma is
    // preferred even if column names contain other delimiters.
    if full_matches > 1 && parsed_headers.first().is_some_and(|(is_full_match, ..)| !is_full_match) {
        return Err("the header matches the table with more than one delimiter; specify one with --delimiter".into());
    }
    // Take the first delimiter that matches the table, or else the closest match for the error message. The order is
    // reversed because `max_by_key` returns the last of equal elements.
    let best = parsed_headers
        .into_iter()
        .rev()
        .max_by_key(|(is_full_match, match_count, _)| (*is_full_match, if *is_full_match { 0 } else { *match_count }));
    best.map(|(_, _, candidate)| candidate).ok_or_else(|| "could not parse the header".into())
}

/// Returns the position of the column that a header name or JSON key refers to.
///
/// If no column has that name, `Full Name` and `fullName` also match `full_name`, unless they match several columns.
pub fn find_column(table: &[TableColumn], name: &str) -> Option<usize> {
    fn letters(name: &str) -> impl Iterator<Item = char> {
        name.trim().chars().filter(|c| !matches!(c, ' ' | '\u{a0}' | '_' | '-' | '"')).flat_map(char::to_lowercase)
    }
    let exact = table.iter().position(|c| c.name == name);
    exact.or_else(|| table.iter().position(|c| c.is_named(name))).or_else(|| {
        let mut similar = (0..table.len()).filter(|&i| letters(&table[i].name).eq(letters(name)));
        let first = similar.next()?;
        similar.next().is_none().then_some(first)
    })
}

fn fields(record: &[u8], delimiter: u8) -> Option<csv::ByteRecord> {
    let mut parser = csv::ReaderBuilder::new().has_headers(false).delimiter(delimiter).from_reader(record);
    parser.byte_records().next().and_then(Result::ok)
}

fn count_fields(record: &[u8], delimiter: u8) -> usize {
    split_fields(record, delimiter).count()
}

fn ends_with(line: &[u8], delimiter: u8, times: usize) -> bool {
    line.len() >= times && line[line.len() - times..].iter().all(|b| *b == delimiter)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Vec<TableColumn> {
        let column =
            |(name, nullable): (&str, bool)| TableColumn { name: name.into(), data_type: "text".into(), nullable };
        [("id", false), ("name", true), ("a;b", true), ("a", true), ("b", true)].map(column).to_vec()
    }

    fn options_with(delimiter: Option<u8>) -> LayoutOptions<'static> {
        LayoutOptions { table: "t", delimiter, columns: &[], null: "", ignore_extra: false }
    }

    #[test]
    fn detects_delimiter_from_header() {
        let read = |header: &str, delimiter| {
            let layout = Layout::new(Some(header.as_bytes()), &table(), &options_with(delimiter))?;
            Ok::<_, String>((
                char::from(layout.delimiter),
                layout.columns.into_iter().map(|c| c.name).collect::<Vec<_>>().join(" "),
            ))
        };
        for (header, delimiter, columns) in [
            ("id,name\n", ',', "id name"),
            ("ID; Name\n", ';', "id name"),
            ("\"id\"\t\"name\"\n", '\t', "id name"),
            ("name|id|\n", '|', "name id"),
            ("id\n", ',', "id"),
            ("id;;\n", ';', "id"),
            ("id,a;b\n", ',', "id a;b"),
            ("a;b\n", ',', "a;b"),
            ("\"id\", \"name\"\n", ',', "id name"),
        ] {
            assert_eq!(read(header, None), Ok((delimiter, columns.into())), "{header:?}");
        }
        assert_eq!(read("a;b\n", Some(b';')), Ok((';', "a b".into())));
        for (header, delimiter, reason) in [
            ("id;name;age\n", None, "no column \"age\""),
            ("x;y\n", None, "no column \"x;y\""),
            ("id;name\n", Some(b','), "no column \"id;name\""),
            (",,\n", None, "no column \"\""),
        ] {
            let error = read(header, delimiter).expect_err(header);
            assert!(error.contains(reason) && error.contains("--delimiter"), "{header:?}: {error}");
        }
    }

    #[test]
    fn names_match_loosely_unless_that_is_ambiguous() {
        let column = |name: &str| TableColumn { name: name.into(), data_type: "text".into(), nullable: true };
        let table = ["full_name", "größe", "a_b", "ab"].map(column);
        for (name, position) in
            [("Full Name", Some(0)), ("fullName", Some(0)), ("GRÖßE", Some(1)), ("AB", Some(3)), ("a b", None)]
        {
            assert_eq!(find_column(&table, name), position, "{name}");
        }
    }

    #[test]
    fn extra_fields_are_skipped_on_request() {
        let ignoring = LayoutOptions { ignore_extra: true, ..options_with(None) };
        let loaded = |header: Option<&str>, first: &str| {
            let mut layout = Layout::new(header.map(str::as_bytes), &table(), &ignoring)?;
            layout.inspect_first_row(first.as_bytes());
            Ok::<_, String>(layout.loaded)
        };
        assert_eq!(loaded(Some("x;id;name\n"), "0;1;a\n"), Ok(vec![false, true, true]));
        assert_eq!(loaded(Some("id,name,\n"), "1,a,note\n"), Ok(vec![true, true, false]));
        assert_eq!(loaded(Some("id,name\n"), "1,Smith, Jo\n"), Ok(vec![true, true]));
        assert_eq!(loaded(None, "1,2,3,4,5,6\n"), Ok(vec![true, true, true, true, true, false]));
        assert_eq!(loaded(Some("_id,ID,_name\n"), "x,1,a\n"), Ok(vec![false, true, true]));
        assert_eq!(loaded(None, "1, \"a, b\", 3, 4, 5\n"), Ok(vec![true; 5]));
        assert!(loaded(Some("x,y\n"), "1,2\n").is_err());
    }

    #[test]
    fn a_header_below_a_title_is_found() {
        assert_eq!(find_header(b"Report\nName,Smith\n\nid;name;x\n1;a;2\n", 1, &table(), None), Some(4));
        assert_eq!(find_header(b"id,x\n1,a\n", 1, &table(), None), Some(1));
        assert_eq!(find_header(b"x,y\n1,2\n", 1, &table(), None), None);
    }

    #[test]
    fn strips_trailing_delimiters() {
        for (first, record, row) in [
            ("1|a|\n", "2|b|\n", Some("2|b")),
            ("1|a|\n", "2||\n", Some("2|")),
            ("1|a|\n", "2|b\n", Some("2|b")),
            ("1|a|||\n", "2|b|||\n", Some("2|b")),
            ("1|a|||\n", "2|b|c||\n", Some("2|b|c||")),
            ("1|a\n", "2|\n", Some("2|")),
            (" \"1|1\"|\n", "2|\n", Some("2|")),
            ("1|a|x\n", "2|b|\n", Some("2|b|")),
            ("1|a\n", " \t\n", None),
            ("1|a\n", "||\n", None),
        ] {
            let mut layout = Layout::new(Some(b"id|name\n"), &table(), &options_with(None)).expect("a header");
            layout.inspect_first_row(first.as_bytes());
            assert_eq!(layout.row(record.as_bytes()), row.map(str::as_bytes), "{first:?}, {record:?}");
        }
    }

    #[test]
    fn a_line_without_values_may_be_a_row() {
        let row = |header: &str, record: &'static str| {
            let layout = Layout::new(Some(header.as_bytes()), &table(), &options_with(None)).expect("a header");
            layout.row(record.as_bytes())
        };
        assert_eq!(row("name,a\n", ",\n"), Some(&b","[..]));
        assert_eq!(row("name\n", "\n"), Some(&b""[..]));
        assert_eq!(row("name\ta\n", "\t\n"), Some(&b"\t"[..]));
        assert_eq!(row("id\tname\n", "\t\n"), None);
    }

    #[test]
    fn suggests_another_delimiter_for_an_unsplit_row() {
        let names = ["id".to_owned(), "name".to_owned()];
        let layout =
            Layout::new(None, &table(), &LayoutOptions { columns: &names, ..options_with(None) }).expect("columns");
        for (row, suggestion) in [("1;a\n", Some(';')), ("1;a,b\n", None), ("1\n", None)] {
            assert_eq!(layout.suggest_delimiter(row.as_bytes()), suggestion, "{row:?}");
        }
        assert_eq!(separator_line(b"sep=;\n"), Some(b';'));
        assert_eq!(separator_line(b"\"SEP=\t\"\n"), Some(b'\t'));
        assert_eq!(separator_line(b"id,name\n"), None);
    }
}
