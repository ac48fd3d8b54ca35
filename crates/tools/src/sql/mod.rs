//! `atoll sql`: a shell for any server that speaks the PostgreSQL protocol.
//!
//! Results go to standard output and everything else to standard error, so that output can be piped. The exit codes are
//! those of psql: 0 success, 1 a failure of the shell or of `-c`, 2 a connection error, 3 a failed statement in a
//! script.

mod copy;
mod editor;
mod exit;
mod meta;
mod print;
mod run;
mod split;

use std::io::{self, BufRead, IsTerminal, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use atoll_cli::client::Target;
use atoll_cli::term;
use atoll_server::text_file;
use exit::{ShellError, ShellExit};
pub use print::{Format, Printer, Style};
use run::Shell;
pub use run::next_or_cancel;
pub use split::{Piece, Splitter};

/// The default server.
pub const DEFAULT_URL: &str = "postgres://atoll@127.0.0.1:5433/atoll";

/// Arguments of `atoll sql`.
#[derive(Args, Debug)]
pub struct SqlArgs {
    /// The server, as a URL or key=value pairs like in psql
    #[arg(env = "ATOLL_URL", default_value = DEFAULT_URL, hide_env_values = true)]
    url: String,
    /// The server; overrides the URL argument and ATOLL_URL
    #[arg(long = "url", value_name = "URL")]
    url_option: Option<String>,
    /// Run this SQL and exit (repeatable); several statements in one argument form one transaction
    #[arg(short = 'c', long, value_name = "SQL")]
    command: Vec<String>,
    /// Run this script and exit (repeatable; `-` is standard input)
    #[arg(short, long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// The output format
    #[arg(long, value_enum, default_value_t = Format::Aligned)]
    format: Format,
    /// Print each field on its own line
    #[arg(short = 'x', long)]
    expanded: bool,
    /// Print only rows, without header and row count
    #[arg(short, long)]
    tuples_only: bool,
    /// The text to print for NULL
    #[arg(long, value_name = "TEXT", default_value = "")]
    null: String,
    /// Print how long each statement took
    #[arg(long)]
    timing: bool,
    /// Print only results, without command tags or the welcome message
    #[arg(short, long)]
    quiet: bool,
    /// Continue a script after a statement fails
    #[arg(long)]
    keep_going: bool,
}

impl SqlArgs {
    /// Creates arguments that run a tool's own statements on a server in order.
    pub fn of(url: String, mut command: Vec<String>, format: Format) -> Self {
        command.insert(0, format!("SET search_path = {}", atoll_cli::client::SYSTEM_SEARCH_PATH));
        SqlArgs {
            url,
            url_option: None,
            command,
            file: vec![],
            format,
            expanded: false,
            tuples_only: false,
            null: String::new(),
            timing: false,
            quiet: true,
            keep_going: false,
        }
    }
}

/// Runs the shell.
pub async fn run(args: SqlArgs) -> ExitCode {
    let client = match Target::parse(args.url_option.as_deref().unwrap_or(&args.url)) {
        Err(error) => Err(error),
        Ok(target) => target.connect().await.map(|client| (target, client)),
    };
    let (target, client) = match client {
        Ok(connected) => connected,
        Err(error) => {
            term::eprint_error(error);
            return ShellExit::NoConnection.into();
        }
    };
    let style =
        Style { format: args.format, expanded: args.expanded, tuples_only: args.tuples_only, null: args.null.clone() };
    let interactive = args.command.is_empty() && args.file.is_empty() && io::stdin().is_terminal();
    let mut shell = Shell::new(target, client, style, args.timing);
    shell.prints_tags = !args.quiet && args.format != Format::Json && args.format != Format::Csv;
    shell.keep_going = args.keep_going;
    let result =
        if interactive { editor::interact(&mut shell, args.quiet).await } else { batch(&mut shell, &args).await };
    let flushed = shell.out.flush();
    match result {
        Ok(end) if flushed.is_ok() => end.into(),
        Ok(_) => ShellExit::Failed.into(),
        // The reader has closed the pipe, which is not an error.
        Err(ShellError::Io(e)) if e.kind() == io::ErrorKind::BrokenPipe => ShellExit::Done.into(),
        Err(ShellError::Io(e)) => {
            term::eprint_error(e);
            ShellExit::Failed.into()
        }
        Err(ShellError::Client(e)) => {
            term::eprint_error(e);
            ShellExit::NoConnection.into()
        }
    }
}

/// Runs `-c` and `-f`, or the script on standard input.
async fn batch(shell: &mut Shell, args: &SqlArgs) -> Result<ShellExit, ShellError> {
    for command in &args.command {
        let ok = if command.trim_start().starts_with('\\') {
            shell.meta(command.trim()).await?
        } else {
            shell.execute(command, &mut io::empty()).await?
        };
        if !ok && !shell.keep_going {
            return Ok(ShellExit::Failed);
        }
    }
    let mut end = ShellExit::Done;
    for file in &args.file {
        shell.script = Some(file.display().to_string());
        shell.copy_lines = 0;
        let ok = if file.as_os_str() == "-" {
            script(shell, io::stdin().lock()).await?
        } else {
            match std::fs::File::open(file) {
                Ok(opened) => script(shell, io::BufReader::new(opened)).await?,
                Err(error) => {
                    term::eprint_error(format_args!("{}: {error}", file.display()));
                    return Ok(ShellExit::Failed);
                }
            }
        };
        if !ok {
            end = ShellExit::ScriptFailed;
            if !shell.keep_going {
                return Ok(end);
            }
        }
    }
    if args.command.is_empty() && args.file.is_empty() && !script(shell, io::stdin().lock()).await? {
        end = ShellExit::ScriptFailed;
    }
    Ok(end)
}

/// Runs the statements in `input`. Returns false if one failed. The rows of `COPY ... FROM STDIN` follow the statement
/// in the script, up to `\.`.
async fn script(shell: &mut Shell, input: impl BufRead) -> Result<bool, ShellError> {
    let mut input = text_file::reader(input).map_err(|error| shell.input_error(&error))?;
    let mut splitter = Splitter::default();
    let mut bytes = Vec::new();
    let mut all_ok = true;
    let mut lines_read = 0;
    loop {
        bytes.clear();
        let is_eof = input.read_until(b'\n', &mut bytes).map_err(|error| shell.input_error(&error))? == 0;
        lines_read += 1;
        let line = str::from_utf8(&bytes)
            .map_err(|_| shell.input_error(&text_file::invalid_utf8(lines_read + shell.copy_lines)))?;
        let pieces = if is_eof {
            splitter.finish().into_iter().collect()
        } else {
            splitter.push(line.trim_end_matches(['\n', '\r']))
        };
        for piece in pieces {
            let ok = match piece {
                Piece::Statement(sql, number) => {
                    shell.line = number + shell.copy_lines;
                    shell.execute(&sql, &mut *input).await?
                }
                Piece::Meta(command, number) => {
                    shell.line = number + shell.copy_lines;
                    Box::pin(shell.meta(&command)).await?
                }
            };
            if shell.quit {
                return Ok(all_ok && ok);
            }
            all_ok &= ok;
            if !ok && !shell.keep_going {
                return Ok(false);
            }
        }
        if is_eof {
            return Ok(all_ok);
        }
    }
}
