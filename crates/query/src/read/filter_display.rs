//! Prints the runtime filters of a scan for EXPLAIN.

use datafusion_physical_expr::PhysicalExpr;
use std::sync::Arc;

/// Maximum number of characters of a filter that EXPLAIN shows.
const MAX_FILTER_DISPLAY_CHARS: usize = 200;

/// Formats filters for EXPLAIN, truncating long ones.
pub(super) fn format_filters(filters: &[Arc<dyn PhysicalExpr>]) -> String {
    let text = |filter: &Arc<dyn PhysicalExpr>| {
        let text = filter.to_string();
        match text.char_indices().nth(MAX_FILTER_DISPLAY_CHARS) {
            Some((end, _)) => format!("{}…", &text[..end]),
            None => text,
        }
    };
    filters.iter().map(text).collect::<Vec<_>>().join(", ")
}
