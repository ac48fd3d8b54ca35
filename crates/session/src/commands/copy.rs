//! COPY: resolves the options and the columns. The front end encodes and decodes the data.
//!
//! Invariant: COPY needs the privileges of the SELECT or INSERT that it stands for.

use super::copy_files::{self, SitePath};
use crate::statement::StatementContext;
use atoll_model::{Error, ErrorKind, Privileges, Result, Securable, SqlType, Table, text};
use atoll_ports::copy::{Compression, CopyDestination, CopySource};
use atoll_ports::progress::Command;
use atoll_ports::session::{CopyFormat, CopyIn, CopyInput, CopyOptions, Execution, Notice, ResultColumn};
use atoll_query::row::{self, AuthorizedPlan, BindOptions, BulkInsert, Principal, RouteKind, RowPlan, RunContext};
use atoll_query::{datums, object_names, rows};
use atoll_sql::syntax::build;
use atoll_sql::syntax::tree::{CopyRelation, CopyStatement, Dml, Name, OptionValue, QualifiedName, UtilityOption};
use atoll_sql::types::Datum;
use std::sync::Arc;

/// Starts a COPY. For `COPY (…) TO`, `query` has the plan and its parameters.
pub(crate) async fn run(
    cx: &StatementContext,
    statement: &CopyStatement,
    query: Option<(AuthorizedPlan<'_>, Vec<Datum>)>,
) -> Result<Execution> {
    let CopyStatement { relation, from, location, options, filter: _ } = statement;
    let file = copy_files::resolve(cx, location, *from).await?;
    let (format, compression) = file_format(options, file.as_ref())?;
    let mut options = copy_options(options, format, *from)?;
    warn_of_csv_options(cx, &statement.options, format);
    let is_file = file.is_some() || format == CopyFormat::Parquet || compression != Compression::None;
    let table_query;
    let (plan, parameters) = match relation {
        CopyRelation::Table { name, columns } => {
            if *from {
                let source = is_file.then(|| copy_files::source(cx, file, !columns.is_empty()));
                return copy_from(cx, name, columns, options, source, statement).await;
            }
            table_query = locked_plan(cx, name, columns, select_statement).await?.0;
            (cx.authorize(&table_query)?, Vec::new())
        }
        CopyRelation::Query(_) => query.ok_or_else(|| Error::internal("the query of COPY has not been bound"))?,
    };
    if !plan.returns_rows() {
        return Err(Error::unsupported("COPY query must have a RETURNING clause"));
    }
    let columns = plan.columns.to_vec();
    check_width(format, &columns)?;
    if let Some(option) = statement.options.iter().rfind(|option| option.name == "force_quote") {
        options.force_quote = forced_columns(option, options.format, &columns)?;
        options.force_quote.sort_unstable();
    }
    let table = if matches!(relation, CopyRelation::Table { .. }) { table_oid(&plan) } else { 0 };
    let progress = cx.view.session.commands.start(Command::Copy { is_from: false, is_file: file.is_some() }, table);
    // As in PostgreSQL, only the text and CSV formats follow the session's settings.
    let has_portable_results = matches!(format, CopyFormat::Parquet | CopyFormat::Binary);
    let run = RunContext { has_portable_results, ..cx.run_context() };
    let stream = cx.cancellable(row::run_to_batches(plan, run, parameters).await?);
    let file = file.map(|file| (file.store, file.path));
    let destination = is_file.then(|| Box::new(CopyDestination { file, compression }));
    Ok(Execution::CopyOut { options, columns, destination, progress, stream })
}

/// Returns the OID of the table or partition that a COPY names.
fn table_oid(plan: &RowPlan) -> u32 {
    plan.accesses().first().map_or(0, |access| access.table.oid)
}

fn check_width(format: CopyFormat, columns: &[ResultColumn]) -> Result<()> {
    if format == CopyFormat::Parquet && columns.is_empty() {
        return Err(Error::unsupported("a Parquet file must have at least one column"));
    }
    Ok(())
}

fn select_statement(table: QualifiedName, columns: &[Name]) -> Dml {
    let targets = columns.iter().map(|name| build::column(name)).chain(columns.is_empty().then(build::star));
    build::select(targets, build::table(table), None).into()
}

/// Binds the statement that a COPY stands for, and locks its table for reading. Also returns its column list.
async fn locked_plan(
    cx: &StatementContext,
    name: &QualifiedName,
    listed: &[Name],
    statement_of: fn(QualifiedName, &[Name]) -> Dml,
) -> Result<(Arc<RowPlan>, Vec<Name>)> {
    loop {
        // After a wait, the table may have other columns.
        let columns = super::computed::copied_columns(cx, name, listed)?;
        let statement = statement_of(name.clone(), &columns);
        let plan = cx.bind(&statement, BindOptions::default()).map_err(Error::without_position)?;
        // A role without privileges must not take the lock.
        cx.authorize(&plan)?;
        if let Some(table) = plan.table_without_versions(&*cx.txn) {
            Box::pin(super::row_versions::add_in_block(cx, &table)).await?;
            continue;
        }
        if !plan.lock_for_reading(&*cx.txn).await? {
            return Ok((plan, columns));
        }
        cx.txn.begin_statement().await?;
    }
}

async fn copy_from(
    cx: &StatementContext,
    name: &QualifiedName,
    listed: &[Name],
    options: CopyOptions,
    source: Option<CopySource>,
    statement: &CopyStatement,
) -> Result<Execution> {
    let (plan, names) = locked_plan(cx, name, listed, row::insert_statement).await?;
    let plan = cx.authorize(&plan)?;
    super::triggers::check_copy_target(&plan)?;
    let table = plan.targets.first().ok_or_else(|| Error::internal("COPY FROM has no target table"))?;
    let positions = match names.as_slice() {
        [] => datums::visible_positions(table),
        _ => names.iter().filter_map(|name| table.position_of(name)).collect(),
    };
    check_columns(cx, table, &positions)?;
    let columns =
        positions.iter().map(|at| object_names::input_column(&plan.definitions, cx.identity(), &table.columns[*at]));
    let columns: Vec<ResultColumn> = columns.collect::<Result<_>>()?;
    check_width(options.format, &columns)?;
    let mut input = input_options(&statement.options, options.format, &columns)?;
    if !cx.settings().sends("NOTICE") {
        // The front end raises these notices.
        (input.reports_count, input.reports_rows) = (false, false);
    }
    if let Some(marker) = &input.default_marker {
        check_default_marker(marker, &options)?;
        let has_default = |index: &usize| row::TriggeredCopy::has_default(&plan, &columns[*index].name);
        input.defaulted_columns = (0..columns.len()).filter(has_default).collect();
    }
    let defaulted = input.defaulted_columns.as_slice();
    let schema = {
        let markers = std::iter::repeat_n(("default marker", &SqlType::Bool), defaulted.len());
        rows::schema_of(columns.iter().map(|column| (column.name.as_str(), &column.ty)).chain(markers))
    };
    let filter = statement.filter.as_ref();
    let runs_as_insert = filter.is_some()
        || !defaulted.is_empty()
        || row::TriggeredCopy::is_needed(&plan, table, &positions)
        || cx.settings().disabled_routes().contains(RouteKind::Bulk);
    let threshold = super::large_load::copy_threshold(table, &positions, &*cx.txn, &*cx.shared.cluster);
    let spread_after = threshold.filter(|_| !runs_as_insert).map(|bytes| (table.id, bytes));
    let sink: Box<dyn atoll_ports::session::RowSink> = if runs_as_insert {
        let principal = Principal::Role(cx);
        Box::new(row::TriggeredCopy::new(cx.run_context(), plan, principal, &positions, filter, defaulted).await?)
    } else {
        RouteKind::Bulk.count();
        Box::new(BulkInsert::new(cx.run_context(), plan, positions).await?)
    };
    let is_file = source.as_ref().is_some_and(|source| source.files.is_some());
    Ok(Execution::CopyIn(Box::new(CopyIn {
        now: cx.view.transaction_start,
        source,
        input,
        options,
        table: table.name.to_string(),
        columns,
        schema,
        sink,
        progress: cx.view.session.commands.start(Command::Copy { is_from: true, is_file }, table_oid(&plan)),
        spread_after,
    })))
}

/// Checks INSERT on each copied column. The plan has no values, so the privilege on any column satisfies it.
fn check_columns(cx: &StatementContext, table: &Table, positions: &[usize]) -> Result<()> {
    let auth = cx.authorization();
    let role = &*cx.identity().current_user;
    positions.iter().try_for_each(|position| {
        let column = Securable::Column(table.id, table.columns[*position].id);
        auth.catalog_for(table.id).security().check_privileges(role, column, Privileges::INSERT)
    })
}

/// Returns the format and the compression. The extensions of the file's name supply the defaults.
fn file_format(options: &[UtilityOption], file: Option<&SitePath>) -> Result<(CopyFormat, Compression)> {
    let value = |name: &str| options.iter().rfind(|option| option.name == name).map(string).transpose();
    let dataset_file = file.and_then(SitePath::dataset_file);
    let path = dataset_file.or(file.map(|file| file.path.as_str())).unwrap_or_default().to_lowercase();
    let (stem, implied) = match path.rsplit_once('.') {
        Some((stem, "gz")) => (stem, Compression::Gzip),
        Some((stem, "zst")) => (stem, Compression::Zstd),
        _ => (path.as_str(), Compression::None),
    };
    let format = match value("format")? {
        Some(name) => copy_format(&name)?,
        None if stem.ends_with(".parquet") => CopyFormat::Parquet,
        None if stem.ends_with(".csv") => CopyFormat::Csv,
        None => CopyFormat::Text,
    };
    if let Some(name) = dataset_file.filter(|_| format != CopyFormat::Parquet && stem.ends_with(".parquet")) {
        return Err(Error::new(ErrorKind::WrongObjectType, format!("\"{name}\" is a Parquet file"))
            .hint("Omit the option FORMAT."));
    }
    let compression = match value("compression")?.map(|name| name.to_lowercase()).as_deref() {
        None if format == CopyFormat::Parquet && implied == Compression::None => Compression::Snappy,
        None => implied,
        Some("snappy") if format == CopyFormat::Parquet => Compression::Snappy,
        Some("none" | "uncompressed") => Compression::None,
        Some("gzip") => Compression::Gzip,
        Some("zstd") => Compression::Zstd,
        Some(name) => {
            return Err(Error::invalid_value(format!("COPY compression \"{name}\" not recognized"))
                .hint("Use none, gzip or zstd. Parquet also has snappy."));
        }
    };
    Ok((format, compression))
}

fn copy_options(options: &[UtilityOption], format: CopyFormat, is_input: bool) -> Result<CopyOptions> {
    let mut header = None;
    let mut delimiter = None;
    let mut null = None;
    let mut quote = b'"';
    let mut escape = None;
    for option in options {
        match option.name.as_str() {
            "format" | "compression" => {}
            name @ ("delimiter" | "null" | "quote" | "escape" | "header" | "default")
                if format == CopyFormat::Parquet =>
            {
                let message = format!("cannot specify {} in PARQUET mode", name.to_uppercase());
                return Err(Error::new(ErrorKind::Syntax, message));
            }
            "delimiter" => delimiter = Some(byte(option)?),
            "null" => null = Some(string(option)?),
            "quote" => quote = byte(option)?,
            "escape" => escape = Some(byte(option)?),
            "header" if string(option).is_ok_and(|value| value.eq_ignore_ascii_case("match")) => {
                if !is_input {
                    return Err(Error::unsupported("cannot use \"match\" with HEADER in COPY TO"));
                }
                header = Some(true);
            }
            "header" => header = Some(boolean(option)?),
            // Rows never need freezing, so the option has nothing to save.
            "freeze" => _ = boolean(option)?,
            "encoding" if string(option)?.to_lowercase().replace(['-', '_'], "") == "utf8" => {}
            "encoding" => {
                return Err(Error::unsupported(format!("COPY encoding \"{}\" is not supported", string(option)?)));
            }
            "on_error" | "reject_limit" | "force_not_null" | "force_null" if !is_input => {
                return Err(Error::invalid_value(format!(
                    "COPY {} cannot be used with COPY TO",
                    option.name.to_uppercase()
                )));
            }
            "force_quote" if is_input => {
                return Err(Error::unsupported("COPY FORCE_QUOTE cannot be used with COPY FROM"));
            }
            "on_error" | "reject_limit" | "force_not_null" | "force_null" | "force_quote" | "log_verbosity" => {}
            "default" if format == CopyFormat::Binary => {
                return Err(Error::new(ErrorKind::Syntax, "cannot specify DEFAULT in BINARY mode"));
            }
            "default" if is_input => {}
            "default" => return Err(Error::unsupported("COPY DEFAULT cannot be used with COPY TO")),
            name => return Err(Error::new(ErrorKind::Syntax, format!("option \"{name}\" not recognized"))),
        }
    }
    let text_options = [("DELIMITER", delimiter.is_some()), ("NULL", null.is_some()), ("HEADER", header.is_some())];
    if let Some((name, _)) = text_options.iter().find(|(_, is_given)| *is_given && format == CopyFormat::Binary) {
        return Err(Error::new(ErrorKind::Syntax, format!("cannot specify {name} in BINARY mode")));
    }
    let (default_delimiter, default_null) = if format == CopyFormat::Csv { (b',', "") } else { (b'\t', "\\N") };
    let resolved = CopyOptions {
        format,
        delimiter: delimiter.unwrap_or(default_delimiter),
        null: null.unwrap_or_else(|| default_null.to_owned()),
        header: header.unwrap_or(false),
        quote,
        escape: escape.unwrap_or(quote),
        force_quote: Vec::new(),
    };
    if !is_input {
        check_special_characters(&resolved)?;
    }
    Ok(resolved)
}

/// Warns of QUOTE and ESCAPE in another format than CSV. PostgreSQL rejects them, but earlier releases did not.
fn warn_of_csv_options(cx: &StatementContext, options: &[UtilityOption], format: CopyFormat) {
    for option in options {
        if format != CopyFormat::Csv && matches!(option.name.as_str(), "quote" | "escape") {
            let message = format!("COPY {} has no effect without FORMAT csv", option.name.to_uppercase());
            cx.notice(Notice::new("WARNING", "01000", message));
        }
    }
}

/// Rejects the options with which the written data would be read back as other values.
fn check_special_characters(options: &CopyOptions) -> Result<()> {
    let delimiter = char::from(options.delimiter);
    let quote = char::from(options.quote);
    let is_csv = options.format == CopyFormat::Csv;
    if matches!(delimiter, '\r' | '\n') {
        Err(Error::invalid_value("COPY delimiter cannot be newline or carriage return"))
    } else if options.null.contains(['\r', '\n']) {
        Err(Error::invalid_value("COPY null representation cannot use newline or carriage return"))
    } else if !is_csv && matches!(delimiter, '\\' | '.' | 'a'..='z' | '0'..='9') {
        // The text format escapes a delimiter with a backslash, which gives these characters another meaning.
        Err(Error::invalid_value(format!("COPY delimiter cannot be \"{delimiter}\"")))
    } else if is_csv && delimiter == quote {
        Err(Error::invalid_value("COPY delimiter and quote must be different"))
    } else if options.null.contains(delimiter) {
        Err(Error::invalid_value("COPY delimiter character must not appear in the NULL specification"))
    } else if is_csv && options.null.contains(quote) {
        Err(Error::invalid_value("CSV quote character must not appear in the NULL specification"))
    } else {
        Ok(())
    }
}

fn input_options(options: &[UtilityOption], format: CopyFormat, columns: &[ResultColumn]) -> Result<CopyInput> {
    let mut input = CopyInput { reports_count: true, ..CopyInput::default() };
    let mut ignores = false;
    let mut limit = None;
    for option in options {
        match (option.name.as_str(), string(option).unwrap_or_default().to_lowercase().as_str()) {
            ("on_error", "ignore") if format == CopyFormat::Binary => {
                return Err(Error::new(ErrorKind::Syntax, "only ON_ERROR STOP is allowed in BINARY mode"));
            }
            ("on_error", "ignore") => ignores = true,
            ("on_error", "stop") | ("log_verbosity", "default") => {}
            ("log_verbosity", "silent") => input.reports_count = false,
            ("log_verbosity", "verbose") => input.reports_rows = true,
            ("reject_limit", value) if let Ok(rows @ 1..) = value.parse::<u64>() => limit = Some(rows),
            (name @ ("on_error" | "log_verbosity" | "reject_limit"), value) => {
                return Err(Error::invalid_value(format!("COPY {} \"{value}\" not recognized", name.to_uppercase())));
            }
            ("header", value) => input.matches_header = value == "match",
            ("default", _) => input.default_marker = Some(string(option)?),
            ("force_null", _) => input.force_null = forced_columns(option, format, columns)?,
            ("force_not_null", _) => input.force_not_null = forced_columns(option, format, columns)?,
            _ => {}
        }
    }
    if ignores {
        input.reject_limit = limit.unwrap_or(u64::MAX);
    } else if limit.is_some() {
        return Err(Error::invalid_value("COPY REJECT_LIMIT requires ON_ERROR to be set to IGNORE"));
    }
    Ok(input)
}

fn check_default_marker(marker: &str, options: &CopyOptions) -> Result<()> {
    if marker.contains(['\r', '\n']) {
        Err(Error::invalid_value("COPY default representation cannot use newline or carriage return"))
    } else if marker.as_bytes().contains(&options.delimiter) {
        Err(Error::unsupported("COPY delimiter character must not appear in the DEFAULT specification"))
    } else if options.format == CopyFormat::Csv && marker.as_bytes().contains(&options.quote) {
        Err(Error::unsupported("CSV quote character must not appear in the DEFAULT specification"))
    } else if marker == options.null {
        Err(Error::unsupported("NULL specification and DEFAULT specification cannot be the same"))
    } else {
        Ok(())
    }
}

fn forced_columns(option: &UtilityOption, format: CopyFormat, columns: &[ResultColumn]) -> Result<Vec<usize>> {
    let keyword = option.name.to_uppercase();
    let index = |name: &str| {
        columns.iter().position(|column| column.name == name).ok_or_else(|| {
            Error::new(ErrorKind::InvalidColumnReference, format!("{keyword} column \"{name}\" not referenced by COPY"))
        })
    };
    match &option.value {
        _ if format != CopyFormat::Csv => Err(Error::unsupported(format!("COPY {keyword} requires CSV mode"))),
        Some(OptionValue::Star) => Ok((0..columns.len()).collect()),
        Some(OptionValue::List(names)) => names.iter().map(Name::as_str).map(index).collect(),
        _ => {
            Err(Error::invalid_value(format!("argument to option \"{}\" must be a list of column names", option.name)))
        }
    }
}

fn copy_format(name: &str) -> Result<CopyFormat> {
    match name.to_lowercase().as_str() {
        "text" => Ok(CopyFormat::Text),
        "csv" => Ok(CopyFormat::Csv),
        "binary" => Ok(CopyFormat::Binary),
        "parquet" => Ok(CopyFormat::Parquet),
        _ => Err(Error::invalid_value(format!("COPY format \"{name}\" not recognized"))),
    }
}

pub(super) fn string(option: &UtilityOption) -> Result<String> {
    match &option.value {
        Some(OptionValue::String(value) | OptionValue::Number(value)) => Ok(value.to_string()),
        Some(OptionValue::Integer(value)) => Ok(value.to_string()),
        _ => Err(Error::new(ErrorKind::Syntax, format!("{} requires a parameter", option.name))),
    }
}

fn byte(option: &UtilityOption) -> Result<u8> {
    match string(option)?.as_bytes() {
        [byte] => Ok(*byte),
        _ => Err(Error::unsupported(format!("COPY {} must be a single one-byte character", option.name))),
    }
}

pub(super) fn boolean(option: &UtilityOption) -> Result<bool> {
    let value = if option.value.is_none() { Ok(true) } else { text::parse_bool(&string(option)?) };
    value.map_err(|_| Error::new(ErrorKind::Syntax, format!("{} requires a Boolean value", option.name)))
}
