//! Finds how far a growing log can be read, with the smallest listing that shows it.

use super::{LogArchive, Segment};
use atoll_model::{Result, clock};
use atoll_ports::change_log::{SpanKind, Stamp};

/// The age in microseconds up to which a segment is taken for one of the last.
const RECENT_MICROS: i64 = 2_000_000;

/// What follows a stamp in the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tail {
    /// The transactions up to this stamp.
    Through(Stamp),
    /// The transactions up to this stamp were lost, or their segments have been removed.
    Broken(Stamp),
    /// Nothing so far.
    End,
}

impl LogArchive {
    /// Returns what follows a stamp. Unless the search `is_thorough`, it sees only segments that begin exactly there.
    pub(crate) async fn tail(&self, after: Stamp, is_thorough: bool) -> Result<Tail> {
        let next = walk(&self.successors(after).await?, after);
        match next {
            Tail::Through(end) if end.time > clock::now() - RECENT_MICROS => return Ok(next),
            Tail::End if !is_thorough => return Ok(next),
            _ => {}
        }
        match walk(&self.segments(Some(after)).await?, after) {
            tail @ Tail::Through(_) => Ok(tail),
            _ => Ok(walk(&self.segments(None).await?, after)),
        }
    }
}

/// Follows ordered segments from a stamp.
fn walk(segments: &[Segment], after: Stamp) -> Tail {
    let spans = || segments.iter().map(|segment| segment.span);
    let mut end = after;
    for span in spans().filter(|span| span.kind != SpanKind::Lost) {
        if span.after <= end {
            end = end.max(span.through);
        }
    }
    match spans().find(|span| span.through > after) {
        _ if end > after => Tail::Through(end),
        Some(lost) if lost.after <= after => Tail::Broken(lost.through),
        Some(later) => Tail::Broken(later.after),
        None => Tail::End,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_ports::change_log::Span;

    #[test]
    fn tail_ends_before_a_lost_or_missing_span() {
        use SpanKind::{Complete, Lost, TableGap};
        let at = |time: i64| Stamp { run: 1, time };
        let spans = [(10, 20, Complete), (20, 30, TableGap), (20, 50, Lost), (50, 60, Complete), (70, 80, Complete)];
        let segments = spans.map(|(after, through, kind)| Segment {
            span: Span { after: at(after), through: at(through), kind },
            bytes: 0,
        });
        let tail = |time: i64| walk(&segments, at(time));
        assert_eq!(tail(5), Tail::Broken(at(10)));
        assert_eq!(tail(15), Tail::Through(at(30)));
        assert_eq!(tail(30), Tail::Broken(at(50)));
        assert_eq!(tail(50), Tail::Through(at(60)));
        assert_eq!(tail(60), Tail::Broken(at(70)));
        assert_eq!(tail(80), Tail::End);
    }
}
