//! Runs a statement and prints the server's responses.

use std::io::{self, BufRead, BufWriter, Stdout, Write};
use std::time::Instant;

use super::exit::ShellError;
use super::print::{Format, Printer, Style};
use atoll_cli::client::{Client, ClientError, Event, Target};
use atoll_cli::term;

/// The shell's connection and display state.
pub struct Shell {
    /// The server.
    pub target: Target,
    /// The connection to the server.
    pub client: Client,
    /// How results are printed.
    pub style: Style,
    /// The output stream.
    pub out: BufWriter<Stdout>,
    /// True if statements are timed.
    pub timing: bool,
    /// True if command tags are printed.
    pub prints_tags: bool,
    /// True if a script continues after an error.
    pub keep_going: bool,
    /// The name of the running script, for error messages.
    pub script: Option<String>,
    /// The current line in the script.
    pub line: usize,
    /// The number of script lines consumed as COPY rows.
    pub copy_lines: usize,
    /// The key of `\restrict`. While it is set, the only backslash command is `\unrestrict`.
    pub restrict_key: Option<String>,
    /// Set by `\q`.
    pub quit: bool,
    /// True if a statement changed the schema, so the names for completion must be reloaded.
    pub schema_changed: bool,
}

impl Shell {
    /// Creates a shell on a new connection.
    pub fn new(target: Target, client: Client, style: Style, timing: bool) -> Self {
        Self {
            target,
            client,
            style,
            out: BufWriter::new(io::stdout()),
            timing,
            prints_tags: true,
            keep_going: false,
            script: None,
            line: 0,
            copy_lines: 0,
            restrict_key: None,
            quit: false,
            schema_changed: true,
        }
    }

    /// Runs statements. Returns false if one failed. `copy` supplies the rows of a `COPY ... FROM STDIN`, up to `\.` or
    /// its end.
    pub async fn execute(&mut self, sql: &str, copy: &mut dyn BufRead) -> Result<bool, ShellError> {
        let started_at = Instant::now();
        self.client.send(sql).await?;
        let ok = self.print_responses(sql, copy).await?;
        if self.timing {
            writeln!(self.out, "Time: {:.3} ms", started_at.elapsed().as_secs_f64() * 1e3)?;
        }
        self.out.flush()?;
        Ok(ok)
    }

    async fn print_responses(&mut self, sql: &str, copy: &mut dyn BufRead) -> Result<bool, ShellError> {
        let style = self.style.clone();
        let mut printer: Option<Printer<'_>> = None;
        let mut ok: bool = true;
        loop {
            match next_or_cancel(&mut self.client).await? {
                Event::Columns(columns) => printer = Some(Printer::begin(&style, columns, &mut self.out)?),
                Event::Row(row) => {
                    if let Some(printer) = &mut printer {
                        printer.row(&row, &mut self.out)?;
                    }
                }
                Event::Complete(tag) => {
                    self.schema_changed |=
                        ["CREATE", "DROP", "ALTER", "IMPORT"].iter().any(|verb| tag.starts_with(verb));
                    match printer.take() {
                        Some(printer) => {
                            printer.end(&mut self.out)?;
                            // With RETURNING, print the tag after the rows.
                            if self.prints_tags
                                && !["SELECT", "SHOW", "EXPLAIN", "FETCH"].iter().any(|t| tag.starts_with(t))
                            {
                                writeln!(self.out, "{tag}")?;
                            }
                        }
                        None if self.prints_tags => writeln!(self.out, "{tag}")?,
                        None => {}
                    }
                }
                Event::Error(error) => {
                    ok = false;
                    // Discard the partial result. Only JSON is closed, to keep it well-formed.
                    if let Some(printer) = printer.take().filter(|_| style.format == Format::Json) {
                        printer.end(&mut self.out)?;
                    }
                    self.out.flush()?;
                    self.print_message(error.render(sql).trim_end());
                }
                Event::Notice(notice) => {
                    self.out.flush()?;
                    self.print_message(notice.render(sql).trim_end());
                }
                Event::CopyIn => self.send_lines(copy).await?,
                Event::CopyData(data) => self.out.write_all(&data)?,
                Event::CopyOut | Event::CopyDone | Event::Empty => {}
                Event::Ready => return Ok(ok),
            }
        }
    }

    /// Sends the lines that follow a `COPY ... FROM STDIN`.
    async fn send_lines(&mut self, input: &mut dyn BufRead) -> Result<(), ShellError> {
        let mut line = Vec::new();
        loop {
            line.clear();
            if input.read_until(b'\n', &mut line).map_err(|error| self.input_error(&error))? == 0 {
                break;
            }
            self.copy_lines += 1;
            if line.trim_ascii_end() == b"\\." {
                break;
            }
            self.client.copy_data(&line).await?;
        }
        self.client.copy_finish().await?;
        Ok(())
    }

    /// Adds the name of the running script to an error in reading it.
    pub fn input_error(&self, error: &io::Error) -> io::Error {
        let name = self.script.as_deref().filter(|name| *name != "-").unwrap_or("standard input");
        io::Error::new(error.kind(), format!("{name}: {error}"))
    }

    /// Prints an error or notice, prefixed with the script's name and line if a script is running.
    pub fn print_message(&self, text: &str) {
        match &self.script {
            Some(script) => term::eprint_line(format_args!("{script}:{}: {text}", self.line)),
            None => term::eprint_line(text),
        }
    }
}

/// Returns the server's next event. Ctrl-C cancels the statement, whose error is then the next event.
pub async fn next_or_cancel(client: &mut Client) -> Result<Event, ClientError> {
    let token = client.cancel_token();
    loop {
        tokio::select! {
            event = client.next() => return event,
            // If the handler cannot be installed, Ctrl-C terminates the process as usual.
            Ok(()) = tokio::signal::ctrl_c() => {
                if let Some(token) = &token {
                    term::eprint_line("Cancel request sent");
                    token.cancel().await?;
                }
            }
        }
    }
}
