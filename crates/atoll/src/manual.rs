//! `atoll completions` and `atoll man`: shell completions and man pages, generated from the command-line definition.
//!
//! Invariant: the output depends on the binary alone. It names environment variables, but never contains their values.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Arg, Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use atoll_cli::term;

/// Arguments of `atoll completions`.
#[derive(Args, Debug)]
pub struct CompletionsArgs {
    /// The shell to generate completions for
    #[arg(value_enum)]
    shell: Shell,
}

/// Arguments of `atoll man`.
#[derive(Args, Debug)]
pub struct ManArgs {
    /// The directory for the pages; it is created if necessary
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
}

/// Prints the completion script for `command`.
pub fn completions(args: &CompletionsArgs, mut command: Command) -> ExitCode {
    // The generator panics if a write fails, so it writes to memory.
    let mut script: Vec<u8> = Vec::new();
    clap_complete::generate(args.shell, &mut command, "atoll", &mut script);
    let mut out = io::stdout().lock();
    match out.write_all(&script).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            term::eprint_error(format_args!("could not write the completions: {error}"));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Writes the man pages of `command` and of all its subcommands.
pub fn man(args: &ManArgs, command: Command) -> ExitCode {
    let mut command = name_variables(command).disable_help_subcommand(true);
    // This gives subcommands their full names, such as `atoll-txn-list`.
    command.build();
    match fs::create_dir_all(&args.dir).and_then(|()| write_pages(&command, &args.dir)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            term::eprint_error(format_args!("could not write man pages to \"{}\": {error}", args.dir.display()));
            ExitCode::FAILURE
        }
    }
}

fn write_pages(command: &Command, dir: &Path) -> io::Result<()> {
    Man::new(command.clone()).source(concat!("Atoll ", env!("CARGO_PKG_VERSION"))).generate_to(dir)?;
    command.get_subcommands().filter(|sub| !sub.is_hide_set()).try_for_each(|sub| write_pages(sub, dir))
}

/// Appends the name of each flag's environment variable to its description.
fn name_variables(command: Command) -> Command {
    command.mut_args(name_variable).mut_subcommands(name_variables)
}

fn name_variable(arg: Arg) -> Arg {
    let Some(variable) = arg.get_env() else { return arg };
    let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string).unwrap_or_default();
    let help = format!("{help} [env: {}]", variable.to_string_lossy());
    arg.long_help(help).hide_env(true)
}
