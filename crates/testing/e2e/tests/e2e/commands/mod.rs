//! Tests of the command-line tools.

mod bench;
pub(crate) mod check;
mod command_line;
mod cron;
mod demo;
mod dumps;
mod extensions;
mod file_encodings;
mod hostile_dumps;
mod load;
mod manual;
mod migrate;
mod table_options;
