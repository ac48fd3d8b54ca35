//! How a CSV file is laid out: its delimiter, its columns, and what its lines have beside values.
//!
//! Invariant: nothing is guessed where two readings are possible. A header decides by the table's columns; else the caller says it.

/// A column of the table, as far as a load depends on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableColumn {
    /// Its name.
    pub name: String,
    /// Its type as `information_schema` names it.
    pub data_type: String,
    /// Whether it takes NULL.
    pub nullable: bool,
}

/// What stands between fields, in files as people save them.
const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];

/// What the flags say of a file.
#[derive(Clone, Copy, Debug)]
pub struct Given<'a> {
    /// The table's name, for messages.
    pub table: &'a str,
    /// The delimiter.
    pub delimiter: Option<u8>,
    /// The columns, if it does not say them itself.
    pub columns: &'a [String],
    /// What stands for NULL.
    pub null: &'a str,
}

/// The layout of a file.
#[derive(Debug, PartialEq, Eq)]
pub struct Layout {
    /// What stands between fields.
    pub delimiter: u8,
    /// The columns of the file's fields, as the table has them.
    pub columns: Vec<TableColumn>,
    /// Delimiters behind the last field of each line.
    trailing: usize,
    /// Whether a line without any value cannot be a row, because one of its columns takes no NULL.
    needs_values: bool,
}

impl Layout {
    /// The layout that the flags give, and the header where there is one.
    pub fn new(header: Option<&[u8]>, table: &[TableColumn], given: &Given<'_>) -> Result<Self, String> {
        let (delimiter, names) = match header {
            Some(header) if given.columns.is_empty() => read_header(header, table, given.delimiter)?,
            _ if given.columns.is_empty() => (b',', table.iter().map(|c| c.name.clone()).collect()),
            _ => (b',', given.columns.to_vec()),
        };
        let delimiter = given.delimiter.unwrap_or(delimiter);
        let column = |name: &String| {
            find(table, name).cloned().ok_or_else(|| {
                let known: Vec<&str> = table.iter().map(|c| c.name.as_str()).collect();
                format!(
                    "table {} has no column \"{name}\"; it has {}. Name the file's columns with --columns, \
                     or what stands between them with --delimiter",
                    given.table,
                    known.join(", ")
                )
            })
        };
        let columns = names.iter().map(column).collect::<Result<Vec<_>, _>>()?;
        let needs_values = given.null.is_empty() && columns.len() > 1 && columns.iter().any(|c| !c.nullable);
        Ok(Self { delimiter, columns, trailing: 0, needs_values })
    }

    /// Learns from the first row whether lines end with delimiters, as those of TPC-H's generator do.
    pub fn learn(&mut self, row: &[u8]) {
        let more = count_fields(row, self.delimiter).saturating_sub(self.columns.len());
        if ends_with(row.strip_suffix(b"\n").unwrap_or(row), self.delimiter, more) {
            self.trailing = more;
        }
    }

    /// Another delimiter that the first row speaks for, where this one leaves it in one piece.
    pub fn doubt(&self, row: &[u8]) -> Option<char> {
        if self.columns.len() < 2 || count_fields(row, self.delimiter) > 1 {
            return None;
        }
        DELIMITERS.into_iter().find(|d| count_fields(row, *d) > 1).map(char::from)
    }

    /// The row that a record is, without its line end; `None` where it says nothing.
    #[inline]
    pub fn row<'a>(&self, record: &'a [u8]) -> Option<&'a [u8]> {
        let line = record.strip_suffix(b"\n").unwrap_or(record);
        let blank = |b: &u8| b.is_ascii_whitespace() && *b != self.delimiter;
        if (self.columns.len() > 1 && line.iter().all(blank))
            || (self.needs_values && line.iter().all(|b| *b == self.delimiter || blank(b)))
        {
            return None;
        }
        // Quotes are closed at the end of a record, so a delimiter there is one.
        let ended = self.trailing > 0 && ends_with(line, self.delimiter, self.trailing);
        Some(if ended { &line[..line.len() - self.trailing] } else { line })
    }
}

/// The delimiter that a first line like `sep=;` names, as Excel reads and writes it.
pub fn separator_line(record: &[u8]) -> Option<u8> {
    let line = record.strip_suffix(b"\n")?;
    let line = line.strip_prefix(b"\"").and_then(|l| l.strip_suffix(b"\"")).unwrap_or(line);
    match line {
        [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter] => Some(*delimiter),
        _ => None,
    }
}

/// The delimiter with which a header names columns of the table, and the names.
fn read_header(header: &[u8], table: &[TableColumn], given: Option<u8>) -> Result<(u8, Vec<String>), String> {
    let candidates = given.map_or(DELIMITERS.to_vec(), |delimiter| vec![delimiter]);
    let mut readings = Vec::new();
    for delimiter in candidates {
        let record = fields(header, delimiter).ok_or("the header cannot be read")?;
        let names =
            record.iter().map(|name| std::str::from_utf8(name).map(str::to_owned)).collect::<Result<Vec<_>, _>>();
        let mut names = names.map_err(|_| "the header is not UTF-8: save the file as UTF-8")?;
        while names.len() > 1 && names.last().is_some_and(|name| name.trim().is_empty()) {
            names.pop();
        }
        let known = names.iter().filter(|name| find(table, name).is_some()).count();
        readings.push((delimiter, known == names.len(), known, names));
    }
    let fitting = readings.iter().filter(|(_, fits, ..)| *fits).count();
    // A comma is what one expects, whatever else the names of columns contain.
    if fitting > 1 && readings.first().is_some_and(|(_, fits, ..)| !fits) {
        return Err(
            "the header names columns of the table with more than one delimiter: say which with --delimiter".into()
        );
    }
    // The first that fits; where none does, the one that comes closest tells what is wrong. Of equals `max_by_key` takes the last.
    let best = readings.into_iter().rev().max_by_key(|(_, fits, known, _)| (*fits, if *fits { 0 } else { *known }));
    best.map(|(delimiter, _, _, names)| (delimiter, names)).ok_or_else(|| "the header cannot be read".into())
}

fn find<'a>(table: &'a [TableColumn], name: &str) -> Option<&'a TableColumn> {
    let exact = table.iter().find(|c| c.name == *name);
    exact.or_else(|| table.iter().find(|c| c.name.eq_ignore_ascii_case(name.trim())))
}

fn fields(record: &[u8], delimiter: u8) -> Option<csv::ByteRecord> {
    let mut parser = csv::ReaderBuilder::new().has_headers(false).delimiter(delimiter).from_reader(record);
    parser.byte_records().next().and_then(Result::ok)
}

fn count_fields(record: &[u8], delimiter: u8) -> usize {
    fields(record, delimiter).map_or(0, |fields| fields.len())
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

    fn given(delimiter: Option<u8>) -> Given<'static> {
        Given { table: "t", delimiter, columns: &[], null: "" }
    }

    #[test]
    fn a_header_tells_the_delimiter() {
        let read = |header: &str, delimiter| {
            let layout = Layout::new(Some(header.as_bytes()), &table(), &given(delimiter))?;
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
            let refused = read(header, delimiter).expect_err(header);
            assert!(refused.contains(reason) && refused.contains("--delimiter"), "{header:?}: {refused}");
        }
    }

    #[test]
    fn delimiters_behind_the_last_field_are_taken_off() {
        for (first, record, row) in [
            ("1|a|\n", "2|b|\n", Some("2|b")),
            ("1|a|\n", "2||\n", Some("2|")),
            ("1|a|\n", "2|b\n", Some("2|b")),
            ("1|a|||\n", "2|b|||\n", Some("2|b")),
            ("1|a|||\n", "2|b|c||\n", Some("2|b|c||")),
            ("1|a\n", "2|\n", Some("2|")),
            ("1|a|x\n", "2|b|\n", Some("2|b|")),
            ("1|a\n", " \t\n", None),
            ("1|a\n", "||\n", None),
        ] {
            let mut layout = Layout::new(Some(b"id|name\n"), &table(), &given(None)).expect("a header");
            layout.learn(first.as_bytes());
            assert_eq!(layout.row(record.as_bytes()), row.map(str::as_bytes), "{first:?}, {record:?}");
        }
    }

    #[test]
    fn a_line_without_values_may_be_a_row() {
        let row = |header: &str, record: &'static str| {
            let layout = Layout::new(Some(header.as_bytes()), &table(), &given(None)).expect("a header");
            layout.row(record.as_bytes())
        };
        assert_eq!(row("name,a\n", ",\n"), Some(&b","[..]));
        assert_eq!(row("name\n", "\n"), Some(&b""[..]));
        assert_eq!(row("name\ta\n", "\t\n"), Some(&b"\t"[..]));
        assert_eq!(row("id\tname\n", "\t\n"), None);
    }

    #[test]
    fn a_row_in_one_piece_speaks_for_another_delimiter() {
        let names = ["id".to_owned(), "name".to_owned()];
        let layout = Layout::new(None, &table(), &Given { columns: &names, ..given(None) }).expect("columns");
        for (row, doubt) in [("1;a\n", Some(';')), ("1;a,b\n", None), ("1\n", None)] {
            assert_eq!(layout.doubt(row.as_bytes()), doubt, "{row:?}");
        }
        assert_eq!(separator_line(b"sep=;\n"), Some(b';'));
        assert_eq!(separator_line(b"\"SEP=\t\"\n"), Some(b'\t'));
        assert_eq!(separator_line(b"id,name\n"), None);
    }
}
