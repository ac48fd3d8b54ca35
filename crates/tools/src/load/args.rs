//! The arguments of `atoll load`.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use encoding_rs::Encoding;

use super::dates::DateOrderArg;
use super::encoding;
use super::numbers::{DecimalSeparator, ThousandsSeparator};

/// Arguments of `atoll load`.
#[derive(Args, Clone, Debug)]
pub struct LoadArgs {
    /// The target table, optionally schema-qualified
    #[arg(required_unless_present = "dir")]
    pub(super) table: Option<String>,
    /// Files, folders, glob patterns or `site://SITE/PATH`, plain, gzip or zstd; `-` reads standard input
    #[arg(required_unless_present_any = ["dir", "blobs"])]
    pub(super) files: Vec<String>,
    /// Load each file in this directory into the table of the same name
    #[arg(long, value_name = "DIR", conflicts_with_all = ["table", "files", "columns"])]
    pub(super) dir: Option<PathBuf>,
    /// Upload each file in this directory as a blob, and write its name and blob ID to the table's first two columns
    #[arg(long, value_name = "DIR", conflicts_with_all = ["files", "dir"])]
    pub(super) blobs: Option<PathBuf>,
    /// The server's HTTP address, for uploading blobs
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:8080", requires = "blobs")]
    pub(super) http_url: String,
    /// The server's connection URL
    #[arg(long, env = "ATOLL_URL", default_value = crate::sql::DEFAULT_URL, hide_env_values = true)]
    pub(super) url: String,
    /// The file format [default: detected from the name or content, otherwise CSV]
    #[arg(long)]
    pub(super) format: Option<Format>,
    /// The encoding of files that have no byte order mark, such as windows-1252, macintosh or gbk [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = encoding::parse_label)]
    pub(super) encoding: Option<&'static Encoding>,
    /// Skip this many lines, such as a title, at the start of a CSV file
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(super) skip_lines: u64,
    /// Skip columns and JSON keys that the table does not have
    #[arg(long)]
    pub(super) ignore_extra: bool,
    /// The columns of a CSV or Parquet file in order, overriding its header
    #[arg(long, value_delimiter = ',', value_name = "NAMES")]
    pub(super) columns: Vec<String>,
    /// Treat the first record of a CSV file as data
    #[arg(long)]
    pub(super) no_header: bool,
    /// The CSV field delimiter: one character, or `tab` [default: detected from the header, or a comma]
    #[arg(short, long, value_parser = delimiter)]
    pub(super) delimiter: Option<char>,
    /// The text that means NULL in an unquoted CSV field
    #[arg(long, default_value = "", value_name = "TEXT")]
    pub(super) null: String,
    /// Remove blanks around CSV fields; quoted text keeps the blanks within its quotes
    #[arg(long)]
    pub(super) trim: bool,
    /// The decimal separator in number columns [default: point]
    #[arg(long, value_name = "SEPARATOR")]
    pub(super) decimal: Option<DecimalSeparator>,
    /// The thousands separator in number columns [default: none]
    #[arg(long, value_name = "SEPARATOR")]
    pub(super) thousands: Option<ThousandsSeparator>,
    /// The order of day, month and year in dates like 02.01.2001 [default: the server's DateStyle, normally mdy]
    #[arg(long, value_name = "ORDER")]
    pub(super) date_order: Option<DateOrderArg>,
    /// Stop the load if more than this many rows are rejected
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(super) max_errors: u64,
    /// Write rejected rows to this file [default: FILE.rej]
    #[arg(long, value_name = "FILE")]
    pub(super) rejects: Option<PathBuf>,
    /// Start at this line of the file, to resume a load that stopped
    #[arg(long, value_name = "LINE", default_value_t = 1)]
    pub(super) from_line: u64,
    /// Stop after this line of the file
    #[arg(long, value_name = "LINE")]
    pub(super) to_line: Option<u64>,
    /// Number of parallel connections
    #[arg(short, long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub(super) jobs: u16,
    /// Number of rows per COPY; each COPY is one transaction
    #[arg(long, default_value_t = 200_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub(super) batch_rows: u32,
}

impl LoadArgs {
    /// Fails if a flag for converting text is given, or one of `others`, because it would have no effect on `input`.
    pub(super) fn reject_text_flags(&self, others: &[(&'static str, bool)], input: &str) -> Result<(), String> {
        let flags = [
            ("--encoding", self.encoding.is_some()),
            ("--skip-lines", self.skip_lines > 0),
            ("--trim", self.trim),
            ("--decimal", self.decimal.is_some()),
            ("--thousands", self.thousands.is_some()),
        ];
        let given = flags.iter().chain(others).find(|(_, is_given)| *is_given);
        given.map_or(Ok(()), |(flag, _)| Err(format!("{flag} cannot be used with {input}")))
    }
}

/// An input file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    /// Comma-separated values
    Csv,
    /// JSON objects, one per line or in an array
    Json,
    /// Apache Parquet
    Parquet,
}

impl Format {
    /// Infers the format from a file's name.
    pub(super) fn of(file: &Path) -> Self {
        let name = file.to_string_lossy().to_lowercase();
        let name = name.strip_suffix(".gz").or(name.strip_suffix(".zst")).unwrap_or(&name);
        match name.rsplit_once('.') {
            Some((_, "json" | "jsonl" | "ndjson")) => Self::Json,
            Some((_, "parquet")) => Self::Parquet,
            _ => Self::Csv,
        }
    }
}

fn delimiter(text: &str) -> Result<char, String> {
    let mut chars = text.chars();
    match (text, chars.next(), chars.next()) {
        ("\\t" | "tab", ..) => Ok('\t'),
        (_, Some(c), None) if c.is_ascii() && !matches!(c, '"' | '\r' | '\n') => Ok(c),
        _ => Err("expected one ASCII character, or `tab`".into()),
    }
}
