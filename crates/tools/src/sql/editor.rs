//! The interactive shell: prompts, history, and completion of keywords, tables and columns.

use std::io::{self, BufRead};
use std::path::{Path, PathBuf};

use rustyline::completion::{Completer, Pair};
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::{FileHistory, History as _};
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Context, Editor, Helper};

use super::exit::{ShellError, ShellExit};
use super::run::Shell;
use super::split::{Piece, Splitter};
use atoll_cli::term;
use atoll_sql::syntax::may_contain_password;

/// Maximum number of history entries.
const MAX_HISTORY_ENTRIES: usize = 10_000;
/// Maximum number of table and column names fetched for completion.
const MAX_NAMES: usize = 20_000;

const KEYWORDS: &str = "ALTER ANALYZE AND AS ASC BEGIN BETWEEN BY CASE CAST COMMIT COPY COUNT CREATE CROSS DATE DEFAULT \
    DELETE DESC DISTINCT DROP ELSE END EXCEPT EXISTS EXPLAIN EXTRACT FALSE FILTER FOR FOREIGN FROM FULL GROUP HAVING IN \
    INDEX INNER INSERT INTERSECT INTERVAL INTO IS JOIN KEY LEFT LIKE ILIKE LIMIT LIST NOT NULL OFFSET ON OR ORDER OUTER \
    OVER PARTITION PRIMARY RANGE HASH RECURSIVE REFERENCES RETURNING RIGHT ROLLBACK SAVEPOINT SELECT SET SHOW SITE \
    TABLE TABLESPACE THEN TIMESTAMP TRUE TRUNCATE UNION UNIQUE UPDATE USING VALUES VERIFY VIEW WHEN WHERE WITH";

const META: &str = "\\? \\copy \\d \\di \\dt \\dv \\i \\l \\q \\timing \\x";

/// The completion helper.
#[derive(Default)]
struct CompletionHelper {
    names: Vec<String>,
    /// True while COPY rows are being typed, when Tab inserts a tab character.
    in_copy_data: bool,
}

impl Completer for CompletionHelper {
    type Candidate = Pair;

    fn complete(&self, line: &str, cursor: usize, _: &Context<'_>) -> rustyline::Result<(usize, Vec<Pair>)> {
        if self.in_copy_data {
            let tab = String::from("\t");
            return Ok((cursor, vec![Pair { display: tab.clone(), replacement: tab }]));
        }
        let is_part = |c: char| c.is_alphanumeric() || c == '_' || c == '\\';
        let start =
            line[..cursor].char_indices().rev().find(|(_, c)| !is_part(*c)).map_or(0, |(i, c)| i + c.len_utf8());
        let typed = &line[start..cursor];
        if typed.is_empty() {
            return Ok((cursor, Vec::new()));
        }
        let lower = typed.to_lowercase();
        let upper = typed.chars().all(|c| !c.is_lowercase());
        let keywords = KEYWORDS.split_ascii_whitespace().map(|k| if upper { k.to_owned() } else { k.to_lowercase() });
        let mut candidates: Vec<String> = self
            .names
            .iter()
            .cloned()
            .chain(keywords)
            .chain(META.split(' ').map(str::to_owned))
            .filter(|word| word.to_lowercase().starts_with(&lower))
            .collect();
        candidates.sort();
        candidates.dedup();
        Ok((start, candidates.into_iter().map(|w| Pair { display: w.clone(), replacement: w }).collect()))
    }
}

impl Hinter for CompletionHelper {
    type Hint = String;
}
impl Highlighter for CompletionHelper {}
impl Validator for CompletionHelper {}
impl Helper for CompletionHelper {}

/// Reads and runs statements until `\q` or Ctrl-D.
pub async fn interact(shell: &mut Shell, quiet: bool) -> Result<ShellExit, ShellError> {
    let config = Config::builder()
        .max_history_size(MAX_HISTORY_ENTRIES)
        .map_err(io::Error::other)?
        .history_ignore_space(true)
        .auto_add_history(false)
        .completion_type(CompletionType::List)
        .build();
    let mut editor: Editor<CompletionHelper, FileHistory> = Editor::with_config(config).map_err(io::Error::other)?;
    editor.set_helper(Some(CompletionHelper::default()));
    let history = history_file();
    if let Some(path) = &history {
        // There is no history file on first use.
        let _ = editor.load_history(path);
    }
    if !quiet {
        let version = shell.client.parameter("server_version").unwrap_or("unknown");
        term::eprint_line(format_args!(
            "atoll {} at {}, server {version}. Type \\? for help, \\q to quit.",
            env!("CARGO_PKG_VERSION"),
            shell.target.address(),
        ));
    }
    let mut splitter = Splitter::default();
    let mut typed = String::new();
    loop {
        if shell.schema_changed && shell.client.transaction_status() == 'I' {
            shell.schema_changed = false;
            let names = names(shell).await?;
            if let Some(helper) = editor.helper_mut() {
                helper.names = names;
            }
        }
        let transaction = match shell.client.transaction_status() {
            'T' => "*",
            'E' => "!",
            _ => "",
        };
        let prompt = format!("{}{}{transaction}> ", shell.target.database(), splitter.prompt_char());
        let line = match tokio::task::block_in_place(|| editor.readline(&prompt)) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) => {
                splitter.clear();
                typed.clear();
                continue;
            }
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(io::Error::other(error).into()),
        };
        typed.push_str(if typed.is_empty() { "" } else { "\n" });
        typed.push_str(&line);
        let pieces = splitter.push(&line);
        if splitter.is_empty() {
            // Store a multi-line statement as one entry, so that it is recalled as a whole.
            let _ = editor.add_history_entry(std::mem::take(&mut typed).trim());
        }
        for piece in pieces {
            match piece {
                Piece::Statement(sql, _) => {
                    let mut rows = TypedRows { editor: &mut editor, line: Vec::new(), offset: 0 };
                    shell.execute(&sql, &mut rows).await?;
                }
                Piece::Meta(command, _) => {
                    shell.meta(&command).await?;
                }
            }
        }
        if shell.quit {
            break;
        }
    }
    if let Some(path) = &history {
        if let Some(dir) = path.parent() {
            let _ = std::fs::create_dir_all(dir);
        }
        if let Err(error) = save_history(editor.history_mut(), path) {
            term::eprint_error(format_args!("could not save history to {}: {error}", path.display()));
        }
    }
    Ok(ShellExit::Done)
}

/// Saves the history without the entries that may contain a password, including those that the file already has.
fn save_history(history: &mut FileHistory, path: &Path) -> rustyline::Result<()> {
    let is_secret = |entry: &str| may_contain_password(entry) || (entry.contains("://") && entry.contains('@'));
    let kept: Vec<String> = history.iter().filter(|entry| !is_secret(entry)).cloned().collect();
    if kept.is_empty() && path.exists() {
        // The library does not save an empty history.
        return Ok(std::fs::write(path, "")?);
    }
    history.clear()?;
    for entry in kept {
        history.add_owned(entry)?;
    }
    history.save(path)
}

/// Returns the path of the history file: `ATOLL_HISTORY`, or the XDG state directory.
fn history_file() -> Option<PathBuf> {
    let env_path = |variable: &str, rest: &str| {
        std::env::var_os(variable).filter(|v| !v.is_empty()).map(|v| PathBuf::from(v).join(rest))
    };
    env_path("ATOLL_HISTORY", "")
        .map(|p| p.components().collect())
        .or_else(|| env_path("XDG_STATE_HOME", "atoll/history"))
        .or_else(|| env_path("HOME", ".local/state/atoll/history"))
}

/// Fetches the table and column names for completion. If the server rejects the query, returns no names.
async fn names(shell: &mut Shell) -> Result<Vec<String>, ShellError> {
    let sql = format!(
        "SELECT table_name, column_name FROM information_schema.columns \
         WHERE table_schema NOT IN ('information_schema', 'pg_catalog') LIMIT {MAX_NAMES}"
    );
    let mut names: Vec<String> = match shell.client.query_catalog(&sql).await {
        Ok(result) => result.rows.iter().flat_map(|r| [r.get(0), r.get(1)]).flatten().map(|n| n.into_owned()).collect(),
        Err(atoll_cli::client::ClientError::Server(_)) => Vec::new(),
        Err(error) => return Err(error.into()),
    };
    names.sort();
    names.dedup();
    Ok(names)
}

/// Reads the rows of an interactive `COPY ... FROM STDIN` line by line, until `\.` or Ctrl-D.
struct TypedRows<'a> {
    editor: &'a mut Editor<CompletionHelper, FileHistory>,
    line: Vec<u8>,
    offset: usize,
}

impl io::Read for TypedRows<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let ready = self.fill_buf()?;
        let n = ready.len().min(buffer.len());
        buffer[..n].copy_from_slice(&ready[..n]);
        self.consume(n);
        Ok(n)
    }
}

impl BufRead for TypedRows<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.offset == self.line.len() {
            self.offset = 0;
            let editor = &mut *self.editor;
            let set_copy_mode = |editor: &mut Editor<CompletionHelper, FileHistory>, enabled| {
                if let Some(helper) = editor.helper_mut() {
                    helper.in_copy_data = enabled;
                }
            };
            set_copy_mode(editor, true);
            let line = tokio::task::block_in_place(|| editor.readline(">> "));
            set_copy_mode(editor, false);
            self.line = match line {
                Ok(line) => format!("{line}\n").into_bytes(),
                Err(ReadlineError::Eof | ReadlineError::Interrupted) => Vec::new(),
                Err(error) => return Err(io::Error::other(error)),
            };
        }
        Ok(&self.line[self.offset..])
    }

    fn consume(&mut self, n: usize) {
        self.offset += n;
    }
}

#[cfg(test)]
mod tests {
    use super::{FileHistory, save_history};
    use rustyline::history::History as _;

    #[test]
    fn saved_history_has_no_passwords() -> Result<(), Box<dyn std::error::Error>> {
        let file = tempfile::NamedTempFile::new()?;
        let mut history = FileHistory::new();
        for entry in ["ALTER ROLE a\nPassword 'hunter2';", "SELECT 1;", "\\connect postgres://a:hunter2@host/d"] {
            history.add(entry)?;
        }
        save_history(&mut history, file.path())?;
        let saved = std::fs::read_to_string(file.path())?;
        assert!(saved.contains("SELECT 1;") && !saved.contains("hunter2"), "{saved}");
        Ok(())
    }
}
