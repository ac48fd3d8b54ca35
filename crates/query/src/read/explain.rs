//! EXPLAIN: shows a statement's plan, the sites that it reads and, with ANALYZE, its execution statistics.
//!
//! Invariant: without ANALYZE and COSTS the text depends only on the plan, so tests can compare it.

use super::engine::PhysicalPlan;
use super::localize::Reduction;
use super::optimizer::OperatorEstimates;
use super::properties::InputExec;
use super::scan::FragmentScanExec;
use super::sites::SiteQueryExec;
use atoll_model::{Catalog, Error, ErrorKind, Result, SiteId};
use atoll_sql::syntax::tree::{OptionValue, UtilityOption};
use datafusion::physical_plan::{DisplayFormatType, ExecutionPlan};
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The options of EXPLAIN.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExplainOptions {
    /// Execute the statement and report actual statistics.
    pub analyze: bool,
    /// Also show the logical plan.
    pub(crate) verbose: bool,
    /// Show estimated row counts.
    pub(crate) costs: bool,
    /// Show timings with ANALYZE.
    pub(crate) timing: bool,
    /// Show totals after the plan.
    pub(crate) summary: bool,
    /// Use JSON output.
    pub(crate) json: bool,
}

impl ExplainOptions {
    /// Reads the options of a statement.
    ///
    /// # Errors
    /// `Syntax` for an unknown option, `InvalidParameterValue` for an invalid value.
    pub fn parse(options: &[UtilityOption]) -> Result<Self> {
        let mut out = ExplainOptions { costs: true, timing: true, summary: true, ..ExplainOptions::default() };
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
            let on = match argument.as_deref() {
                None | Some("true" | "on" | "1") => true,
                Some("false" | "off" | "0") => false,
                Some(other) => {
                    return Err(Error::new(
                        ErrorKind::InvalidParameterValue,
                        format!("{name} requires a Boolean value, not \"{other}\""),
                    ));
                }
            };
            match name.as_str() {
                "analyze" => out.analyze = on,
                "verbose" => out.verbose = on,
                "costs" => out.costs = on,
                "timing" => out.timing = on,
                "summary" => out.summary = on,
                // Accepted and ignored, because PostgreSQL tools send these options.
                "buffers" | "wal" | "settings" | "generic_plan" => {}
                other => return Err(Error::new(ErrorKind::Syntax, format!("unrecognized EXPLAIN option \"{other}\""))),
            }
        }
        Ok(out)
    }
}

/// The reads that a plan performs at one site.
#[derive(Default)]
struct SiteReads {
    /// The statements sent to the site.
    statements: Vec<String>,
    fragments: Vec<String>,
    rows: usize,
    bytes: usize,
}

/// An operator of the row evaluator, or a whole plan of DataFusion.
pub(crate) enum Step {
    Rows(String),
    Batches(PhysicalPlan),
}

/// The contents of an EXPLAIN.
pub(crate) struct Report<'a> {
    pub(crate) options: &'a ExplainOptions,
    pub(crate) catalog: &'a Catalog,
    /// The steps from the top down, each with its depth.
    pub(crate) steps: Vec<(usize, Step)>,
    pub(crate) planning: Duration,
    /// With ANALYZE, the duration and the number of rows.
    pub(crate) execution: Option<(Duration, usize)>,
}

struct NodeDisplay<'a>(&'a dyn ExecutionPlan);

impl fmt::Display for NodeDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt_as(DisplayFormatType::Default, f)
    }
}

impl Report<'_> {
    /// Returns the rows of the result.
    pub(crate) fn lines(&self) -> Result<Vec<String>> {
        if self.options.json {
            return self.json();
        }
        let mut lines = self.text();
        for plan in self.plans().filter(|_| self.options.verbose) {
            lines.push("Logical plan:".to_owned());
            lines.extend(plan.localized.plan.display_indent().to_string().lines().map(|line| format!("  {line}")));
        }
        Ok(lines)
    }

    fn plans(&self) -> impl Iterator<Item = &PhysicalPlan> {
        self.steps.iter().filter_map(|(_, step)| if let Step::Batches(plan) = step { Some(plan) } else { None })
    }

    fn reductions(&self) -> impl Iterator<Item = &Reduction> {
        self.plans().flat_map(|plan| &plan.localized.reductions)
    }

    fn text(&self) -> Vec<String> {
        let mut lines = vec![];
        for r in self.reductions() {
            lines.push(self.reduction(r));
        }
        for (site, reads) in self.sites() {
            let name = self.site(site);
            let mut line = format!("Site {name}: reads {}", reads.fragments.join(", "));
            if self.options.analyze {
                line.push_str(&format!(" (shipped {} rows, {} bytes)", reads.rows, reads.bytes));
            }
            lines.push(line);
        }
        for (depth, step) in &self.steps {
            match step {
                Step::Rows(line) => lines.push(format!("{}{line}", arrow(*depth))),
                Step::Batches(plan) => self.tree(&plan.operators, &plan.estimates, *depth, &mut lines),
            }
        }
        if self.options.summary && (self.options.analyze || self.options.verbose) && self.options.timing {
            lines.push(format!("Planning Time: {:.3} ms", millis(self.planning)));
        }
        if let Some((time, rows)) = self.execution
            && self.options.summary
        {
            lines.push(if self.options.timing {
                format!("Execution Time: {:.3} ms, {rows} rows", millis(time))
            } else {
                format!("Rows: {rows}")
            });
        }
        lines
    }

    fn reduction(&self, r: &Reduction) -> String {
        let kept: Vec<&str> =
            r.kept.iter().map(|fragment_index| r.table.fragments[*fragment_index].name.as_str()).collect();
        let name = if r.name == *r.table.name { r.name.clone() } else { format!("{} {}", r.table.name, r.name) };
        let list = if kept.is_empty() { "none".to_owned() } else { kept.join(", ") };
        let mut line = format!("Fragments of {name}: {} of {} ({list})", r.kept.len(), r.total);
        if r.kept.len() < r.total && !r.predicates.is_empty() {
            line.push_str(&format!(", others pruned by {}", r.predicates.join(" AND ")));
        }
        line
    }

    fn site(&self, id: SiteId) -> String {
        self.catalog.site_name(id)
    }

    fn sites(&self) -> BTreeMap<SiteId, SiteReads> {
        let mut sites = BTreeMap::new();
        self.plans().for_each(|plan| collect_site_reads(&plan.operators, &mut sites));
        sites
    }

    fn tree(
        &self,
        plan: &Arc<dyn ExecutionPlan>,
        estimates: &OperatorEstimates,
        depth: usize,
        lines: &mut Vec<String>,
    ) {
        let plan = skip_wrappers(plan);
        let mut line = format!("{}{}", arrow(depth), NodeDisplay(plan.as_ref()));
        if let Some(rows) = estimates.rows(plan) {
            line.push_str(&format!(" (estimated rows={rows})"));
        }
        if self.options.analyze
            && let Some(metrics) = plan.metrics()
        {
            let mut actual = vec![];
            if self.options.timing
                && let Some(nanos) = metrics.elapsed_compute()
                && nanos > 0
            {
                actual.push(format!("time={:.3} ms", nanos as f64 / 1e6));
            }
            if let Some(rows) = actual_rows(plan) {
                actual.push(format!("rows={rows}"));
            }
            if let Some(bytes) = metrics.spilled_bytes().filter(|b| *b > 0) {
                actual.push(format!("spilled={bytes} bytes"));
            }
            if !actual.is_empty() {
                line.push_str(&format!(" (actual {})", actual.join(" ")));
            }
        }
        lines.push(line);
        for child in plan.children() {
            self.tree(child, estimates, depth + 1, lines);
        }
    }

    fn json(&self) -> Result<Vec<String>> {
        let fragments: Vec<_> = self
            .reductions()
            .map(|r| {
                serde_json::json!({
                    "Table": r.table.name, "Alias": r.name, "Of": r.total, "Reduced By": r.predicates,
                    "Kept": r.kept.iter().map(|entry| r.table.fragments[*entry].name.clone()).collect::<Vec<_>>(),
                })
            })
            .collect();
        let sites: Vec<_> = self
            .sites()
            .into_iter()
            .map(|(id, entry)| {
                let mut site = serde_json::json!({ "Site": self.site(id), "Fragments": entry.fragments, "Statements": entry.statements });
                if self.options.analyze {
                    site["Shipped Rows"] = entry.rows.into();
                    site["Shipped Bytes"] = entry.bytes.into();
                }
                site
            })
            .collect();
        let mut document =
            serde_json::json!({ "Plan": self.json_steps(&self.steps), "Fragments": fragments, "Sites": sites });
        if self.options.summary {
            document["Planning Time"] = millis(self.planning).into();
            if let Some((time, _)) = self.execution {
                document["Execution Time"] = millis(time).into();
            }
        }
        let text =
            serde_json::to_string_pretty(&serde_json::json!([document])).map_err(|e| Error::internal(e.to_string()))?;
        // One row holds the whole document, as in PostgreSQL.
        Ok(vec![text])
    }

    /// Returns the first step, with the others below it.
    fn json_steps(&self, steps: &[(usize, Step)]) -> serde_json::Value {
        match steps {
            [] => serde_json::Value::Null,
            [(_, Step::Batches(plan)), ..] => self.json_tree(&plan.operators, &plan.estimates),
            [(depth, Step::Rows(line)), below @ ..] => {
                let inputs = below.chunk_by(|_, (next, _)| *next > depth + 1).map(|input| self.json_steps(input));
                serde_json::json!({ "Node Type": "RowOperator", "Detail": line, "Plans": inputs.collect::<Vec<_>>() })
            }
        }
    }

    fn json_tree(&self, plan: &Arc<dyn ExecutionPlan>, estimates: &OperatorEstimates) -> serde_json::Value {
        let plan = skip_wrappers(plan);
        let mut node =
            serde_json::json!({ "Node Type": plan.name(), "Detail": NodeDisplay(plan.as_ref()).to_string() });
        if let Some(rows) = estimates.rows(plan) {
            node["Plan Rows"] = rows.into();
        }
        if let Some(rows) = actual_rows(plan).filter(|_| self.options.analyze) {
            node["Actual Rows"] = rows.into();
        }
        let children: Vec<_> = plan.children().into_iter().map(|c| self.json_tree(c, estimates)).collect();
        if !children.is_empty() {
            node["Plans"] = children.into();
        }
        node
    }
}

fn arrow(depth: usize) -> String {
    depth.checked_sub(1).map(|levels| format!("{}  ->  ", "      ".repeat(levels))).unwrap_or_default()
}

/// Skips `InputExec` wrappers, which EXPLAIN does not show.
fn skip_wrappers(plan: &Arc<dyn ExecutionPlan>) -> &Arc<dyn ExecutionPlan> {
    plan.downcast_ref::<InputExec>().map_or(plan, |node| skip_wrappers(node.input()))
}

fn actual_rows(plan: &Arc<dyn ExecutionPlan>) -> Option<usize> {
    plan.metrics()?
        .output_rows()
        .or_else(|| plan.downcast_ref::<FragmentScanExec>().map(|scan| scan.total_shipped().0))
        .or_else(|| plan.downcast_ref::<SiteQueryExec>().map(|query| query.shipped().0))
}

fn collect_site_reads(plan: &Arc<dyn ExecutionPlan>, sites: &mut BTreeMap<SiteId, SiteReads>) {
    if let Some(scan) = plan.downcast_ref::<FragmentScanExec>() {
        for (partition, part) in scan.parts().iter().enumerate() {
            let reads = sites.entry(part.site).or_default();
            reads.fragments.push(part.fragment.table.fragments[part.fragment.position].name.clone());
            let (rows, bytes) = scan.shipped(partition);
            reads.rows += rows;
            reads.bytes += bytes;
        }
    }
    if let Some(query) = plan.downcast_ref::<SiteQueryExec>() {
        let reads = sites.entry(query.site()).or_default();
        reads.fragments.extend(query.fragments());
        reads.statements.push(query.statement().to_owned());
        let (rows, bytes) = query.shipped();
        reads.rows += rows;
        reads.bytes += bytes;
    }
    for child in plan.children() {
        collect_site_reads(child, sites);
    }
}

fn millis(time: Duration) -> f64 {
    (time.as_secs_f64() * 1e6).round() / 1e3
}
