//! The options of EXPLAIN.

use atoll_model::{Error, ErrorKind, Result};
use atoll_sql::syntax::tree::{OptionValue, UtilityOption};

/// The options of EXPLAIN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExplainOptions {
    /// Execute the statement and report actual statistics.
    pub analyze: bool,
    /// Show the operators of DataFusion and of the row evaluator instead of PostgreSQL's layout.
    pub internal: bool,
    /// Show more details, and each task of a distributed plan by itself.
    pub(crate) verbose: bool,
    /// Show estimates.
    pub(crate) costs: bool,
    /// Show timings with ANALYZE.
    pub(crate) timing: bool,
    /// Show totals after the plan. The default depends on the other options.
    pub(crate) summary: Option<bool>,
    /// Use JSON output.
    pub json: bool,
    /// Plan without the values of parameters.
    pub generic_plan: bool,
}

impl ExplainOptions {
    /// Reads the options of a statement. `internal` is the session's default for the option of that name.
    ///
    /// # Errors
    /// `Syntax` for an unknown option, `InvalidParameterValue` for an invalid value.
    pub fn parse(options: &[UtilityOption], internal: bool) -> Result<Self> {
        let mut out = ExplainOptions { internal, costs: true, timing: true, ..ExplainOptions::default() };
        for UtilityOption { name, value, .. } in options {
            let argument = value.as_ref().map(|value| match value {
                OptionValue::String(text) => text.to_ascii_lowercase(),
                other => other.to_string(),
            });
            if name == "format" {
                out.json = match argument.as_deref() {
                    None | Some("text") => false,
                    Some("json") => true,
                    Some(other) => {
                        return Err(Error::unsupported(format!("EXPLAIN format \"{other}\" is not supported"))
                            .hint("Use FORMAT TEXT or FORMAT JSON."));
                    }
                };
                continue;
            }
            if matches!(name.as_str(), "memory" | "serialize") {
                return Err(Error::unsupported(format!("EXPLAIN option {} is not supported", name.to_uppercase())));
            }
            let on = match argument.as_deref() {
                None | Some("true" | "on" | "1") => true,
                Some("false" | "off" | "0") => false,
                Some(other) => {
                    return Err(Error::invalid_value(format!("{name} requires a Boolean value, not \"{other}\"")));
                }
            };
            match name.as_str() {
                "analyze" => out.analyze = on,
                "verbose" => out.verbose = on,
                "costs" => out.costs = on,
                "timing" => out.timing = on,
                "summary" => out.summary = Some(on),
                "generic_plan" => out.generic_plan = on,
                "internal" => out.internal = on,
                // Accepted and ignored, because PostgreSQL tools send these options.
                "buffers" | "wal" | "settings" => {}
                other => return Err(Error::new(ErrorKind::Syntax, format!("unrecognized EXPLAIN option \"{other}\""))),
            }
        }
        Ok(out)
    }
}
