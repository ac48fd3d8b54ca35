//! Whether what clients saw of one register could have happened one call after the other, each between its beginning and its answer.
//!
//! The search is that of Wing and Gong (*Testing and Verifying Concurrent Objects*, 1993), and visits no state twice. Linearizability is local, so
//! a history over many keys is checked key by key.
//!
//! Invariant: a call without an answer may take effect at any time after its beginning, or never; every other one takes effect exactly once.

use std::collections::HashSet;
use std::time::Duration;

/// What a call did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// It found this value.
    Read(i64),
    /// It set this one.
    Write(i64),
    /// A compare-and-set that found what it expected.
    Swap {
        /// What it expected.
        from: i64,
        /// What it set.
        to: i64,
    },
    /// A compare-and-set that did not find this value.
    Mismatch(i64),
}

impl Op {
    /// The value afterwards, if it can happen at this one.
    fn after(self, value: i64) -> Option<i64> {
        match self {
            Op::Read(found) => (found == value).then_some(value),
            Op::Write(to) => Some(to),
            Op::Swap { from, to } => (from == value).then_some(to),
            Op::Mismatch(expected) => (expected != value).then_some(value),
        }
    }
}

/// A call. Those that were refused for certain are no part of a history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// What it did, or would have done.
    pub op: Op,
    /// When it began.
    pub began: Duration,
    /// When it was answered. `None`: its outcome is unknown.
    pub ended: Option<Duration>,
}

/// How far one order has come.
#[derive(Clone, PartialEq, Eq, Hash)]
struct State {
    value: i64,
    /// The calls that can take effect next.
    open: Vec<usize>,
    /// The first call that has to wait for one of these.
    next: usize,
}

/// Looks for an order of the calls at a register that holds `initial` at first.
///
/// # Errors
/// When there is none: the calls at which the longest attempt ends, and those just before.
pub fn check(initial: i64, history: &[Call]) -> Result<(), String> {
    let mut calls = history.to_vec();
    calls.sort_by_key(|call| call.began);
    let admit = |mut state: State| {
        let precedes = |at: &usize, later: &Call| calls[*at].ended.is_some_and(|ended| ended < later.began);
        while calls.get(state.next).is_some_and(|call| !state.open.iter().any(|at| precedes(at, call))) {
            state.open.push(state.next);
            state.next += 1;
        }
        state
    };
    let mut furthest = admit(State { value: initial, open: vec![], next: 0 });
    let (mut stack, mut seen) = (vec![furthest.clone()], HashSet::new());
    while let Some(state) = stack.pop() {
        let (answered, unknown): (Vec<usize>, Vec<usize>) =
            state.open.iter().partition(|at| calls[**at].ended.is_some());
        if answered.is_empty() {
            return Ok(());
        }
        // The last one is tried first: the oldest that was answered.
        for at in unknown.into_iter().chain(answered.into_iter().rev()) {
            let Some(value) = calls[at].op.after(state.value) else { continue };
            let open = state.open.iter().copied().filter(|other| *other != at).collect();
            let after = admit(State { value, open, next: state.next });
            if seen.insert(after.clone()) {
                stack.push(after);
            }
        }
        if state.next - state.open.len() > furthest.next - furthest.open.len() {
            furthest = state;
        }
    }
    let shown = (0..furthest.next).filter(|at| at + 12 >= furthest.next || furthest.open.contains(at));
    let line =
        |at: usize| format!("\n  {} {:?}", if furthest.open.contains(&at) { "left " } else { "taken" }, calls[at]);
    Err(format!("no order goes on from the value {}:{}", furthest.value, shown.map(line).collect::<String>()))
}

#[cfg(test)]
mod tests {
    use super::Op::{Mismatch, Read, Swap, Write};
    use super::*;
    use crate::rng::Rng;

    /// In the place of the time of an answer.
    const NEVER: u64 = u64::MAX;

    fn holds(history: &[(u64, u64, Op)]) -> bool {
        let call = |&(began, ended, op): &(u64, u64, Op)| Call {
            op,
            began: Duration::from_millis(began),
            ended: (ended != NEVER).then(|| Duration::from_millis(ended)),
        };
        check(0, &history.iter().map(call).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn calls_that_overlap_take_any_order() {
        assert!(holds(&[]));
        assert!(holds(&[(0, 9, Write(1)), (1, 2, Read(0)), (3, 4, Read(1))]));
        assert!(holds(&[(0, 5, Write(1)), (1, 6, Write(2)), (7, 8, Read(1))]));
        assert!(holds(&[(0, 5, Swap { from: 1, to: 2 }), (1, 6, Swap { from: 0, to: 1 }), (7, 8, Read(2))]));
        assert!(holds(&[(0, 5, Mismatch(0)), (1, 6, Swap { from: 0, to: 1 })]));
    }

    #[test]
    fn what_was_answered_holds() {
        assert!(!holds(&[(0, 1, Read(7))]), "a value from nowhere");
        assert!(!holds(&[(0, 1, Read(1)), (2, 3, Write(1))]), "a value from the future");
        assert!(!holds(&[(0, 1, Write(1)), (2, 3, Read(0))]), "a lost write");
        assert!(!holds(&[(0, 9, Write(1)), (1, 2, Read(1)), (3, 4, Read(0))]), "a stale read");
        assert!(!holds(&[(0, 5, Swap { from: 0, to: 1 }), (1, 6, Swap { from: 0, to: 2 })]), "two winners");
        assert!(!holds(&[(0, 1, Write(1)), (2, 3, Mismatch(1))]), "a mismatch without a reason");
    }

    #[test]
    fn an_unknown_outcome_comes_late_or_never_but_once() {
        assert!(holds(&[(0, NEVER, Write(1)), (1, 2, Read(0))]));
        assert!(holds(&[(0, NEVER, Write(1)), (1, 2, Write(2)), (3, 4, Read(2)), (5, 6, Read(1))]));
        assert!(holds(&[(0, NEVER, Swap { from: 5, to: 6 }), (1, 2, Read(0))]));
        assert!(holds(&[(0, NEVER, Write(1)), (1, 2, Mismatch(0))]));
        assert!(!holds(&[(0, NEVER, Write(1)), (1, 2, Read(1)), (3, 4, Read(0))]), "taken back");
        assert!(!holds(&[(0, NEVER, Write(1)), (1, 2, Read(1)), (3, 4, Write(2)), (5, 6, Read(1))]), "twice");
        assert!(!holds(&[(0, NEVER, Swap { from: 5, to: 6 }), (1, 2, Read(6))]), "without what it expected");
        assert!(!holds(&[(0, 1, Read(1)), (2, NEVER, Write(1))]), "before it began");
    }

    #[test]
    fn one_stale_read_is_found_among_thousands() {
        let (mut rng, mut value, mut history) = (Rng::new(1), 0, vec![]);
        for n in 1..=3000 {
            let (moment, new) = (100 + 10 * n, n as i64);
            let op = *rng.pick(&[Read(value), Write(new), Swap { from: value, to: new }, Mismatch(value - 1)]);
            value = op.after(value).expect("it was chosen to fit");
            let ended = if n % 700 == 0 { NEVER } else { moment + rng.bits() % 30 };
            history.push((moment - rng.bits() % 30, ended, op));
        }
        assert!(holds(&history));
        history.push((20_000, 20_001, Read(0)));
        assert!(!holds(&history));
    }
}
