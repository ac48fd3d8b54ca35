//! A linearizability checker for the history of one register. It checks whether the calls can be ordered so that each
//! takes effect between its invocation and its response.
//!
//! The search follows Wing and Gong (*Testing and Verifying Concurrent Objects*, 1993) and never visits a state twice.
//! Linearizability is a local property, so a multi-key history is checked one key at a time.
//!
//! Invariant: a call without a response may take effect at any time after its invocation, or never. Every other call
//! takes effect exactly once.

use std::collections::HashSet;
use std::time::Duration;

/// An operation on the register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Op {
    /// A read that returned this value.
    Read(i64),
    /// A write of this value.
    Write(i64),
    /// A successful compare-and-set.
    Swap {
        /// The expected value.
        from: i64,
        /// The new value.
        to: i64,
    },
    /// A failed compare-and-set that expected this value.
    Mismatch(i64),
}

impl Op {
    /// Returns the register's value after the operation, or `None` if the operation is impossible at `value`.
    fn apply_to(self, value: i64) -> Option<i64> {
        match self {
            Op::Read(read_value) => (read_value == value).then_some(value),
            Op::Write(to) => Some(to),
            Op::Swap { from, to } => (from == value).then_some(to),
            Op::Mismatch(expected) => (expected != value).then_some(value),
        }
    }
}

/// A call in a history. Calls that definitely failed are omitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The operation that was performed or attempted.
    pub op: Op,
    /// The invocation time.
    pub invoked_at: Duration,
    /// The response time, or `None` if the outcome is unknown.
    pub completed_at: Option<Duration>,
}

/// A state of the search: a partial linearization.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SearchState {
    value: i64,
    /// The indexes of the calls that can take effect next.
    candidates: Vec<usize>,
    /// The index of the first call that is not a candidate yet, because it was invoked after one of the candidates
    /// completed.
    next: usize,
}

/// Searches for a linearization of `history` on a register that starts at `initial`.
///
/// # Errors
/// Fails if no linearization exists. The message lists the calls that the longest partial linearization could not
/// place, and the calls just before them.
pub fn check(initial: i64, history: &[Call]) -> Result<(), String> {
    let mut calls = history.to_vec();
    calls.sort_by_key(|call| call.invoked_at);
    let add_candidates = |mut state: SearchState| {
        let precedes = |index: &usize, later: &Call| {
            calls[*index].completed_at.is_some_and(|completed_at| completed_at < later.invoked_at)
        };
        while calls.get(state.next).is_some_and(|call| !state.candidates.iter().any(|index| precedes(index, call))) {
            state.candidates.push(state.next);
            state.next += 1;
        }
        state
    };
    let mut furthest = add_candidates(SearchState { value: initial, candidates: vec![], next: 0 });
    let mut stack = vec![furthest.clone()];
    let mut visited = HashSet::new();
    while let Some(state) = stack.pop() {
        let (completed, unknown): (Vec<usize>, Vec<usize>) =
            state.candidates.iter().partition(|index| calls[**index].completed_at.is_some());
        if completed.is_empty() {
            return Ok(());
        }
        // The stack pops the last entry first, which is the oldest completed call.
        for index in unknown.into_iter().chain(completed.into_iter().rev()) {
            let Some(value) = calls[index].op.apply_to(state.value) else { continue };
            let candidates = state.candidates.iter().copied().filter(|other| *other != index).collect();
            let next_state = add_candidates(SearchState { value, candidates, next: state.next });
            if visited.insert(next_state.clone()) {
                stack.push(next_state);
            }
        }
        if state.next - state.candidates.len() > furthest.next - furthest.candidates.len() {
            furthest = state;
        }
    }
    let reported_calls =
        (0..furthest.next).filter(|index| index + 12 >= furthest.next || furthest.candidates.contains(index));
    let line = |index: usize| {
        format!(
            "\n  {} {:?}",
            if furthest.candidates.contains(&index) { "pending   " } else { "linearized" },
            calls[index]
        )
    };
    Err(format!(
        "no linearization continues from the value {}:{}",
        furthest.value,
        reported_calls.map(line).collect::<String>()
    ))
}

#[cfg(test)]
mod tests {
    use super::Op::{Mismatch, Read, Swap, Write};
    use super::*;
    use crate::rng::Rng;

    /// The response time of a call whose outcome is unknown.
    const NEVER: u64 = u64::MAX;

    fn is_linearizable(history: &[(u64, u64, Op)]) -> bool {
        let call = |&(invoked_at, completed_at, op): &(u64, u64, Op)| Call {
            op,
            invoked_at: Duration::from_millis(invoked_at),
            completed_at: (completed_at != NEVER).then(|| Duration::from_millis(completed_at)),
        };
        check(0, &history.iter().map(call).collect::<Vec<_>>()).is_ok()
    }

    #[test]
    fn overlapping_calls_can_take_effect_in_any_order() {
        assert!(is_linearizable(&[]));
        assert!(is_linearizable(&[(0, 9, Write(1)), (1, 2, Read(0)), (3, 4, Read(1))]));
        assert!(is_linearizable(&[(0, 5, Write(1)), (1, 6, Write(2)), (7, 8, Read(1))]));
        assert!(is_linearizable(&[(0, 5, Swap { from: 1, to: 2 }), (1, 6, Swap { from: 0, to: 1 }), (7, 8, Read(2))]));
        assert!(is_linearizable(&[(0, 5, Mismatch(0)), (1, 6, Swap { from: 0, to: 1 })]));
    }

    #[test]
    fn rejects_non_linearizable_histories() {
        assert!(!is_linearizable(&[(0, 1, Read(7))]), "a value that was never written");
        assert!(!is_linearizable(&[(0, 1, Read(1)), (2, 3, Write(1))]), "a value from the future");
        assert!(!is_linearizable(&[(0, 1, Write(1)), (2, 3, Read(0))]), "a lost write");
        assert!(!is_linearizable(&[(0, 9, Write(1)), (1, 2, Read(1)), (3, 4, Read(0))]), "a stale read");
        assert!(
            !is_linearizable(&[(0, 5, Swap { from: 0, to: 1 }), (1, 6, Swap { from: 0, to: 2 })]),
            "two successful swaps from the same value"
        );
        assert!(!is_linearizable(&[(0, 1, Write(1)), (2, 3, Mismatch(1))]), "a mismatch although the value matched");
    }

    #[test]
    fn indeterminate_call_takes_effect_at_most_once() {
        assert!(is_linearizable(&[(0, NEVER, Write(1)), (1, 2, Read(0))]));
        assert!(is_linearizable(&[(0, NEVER, Write(1)), (1, 2, Write(2)), (3, 4, Read(2)), (5, 6, Read(1))]));
        assert!(is_linearizable(&[(0, NEVER, Swap { from: 5, to: 6 }), (1, 2, Read(0))]));
        assert!(is_linearizable(&[(0, NEVER, Write(1)), (1, 2, Mismatch(0))]));
        assert!(!is_linearizable(&[(0, NEVER, Write(1)), (1, 2, Read(1)), (3, 4, Read(0))]), "a write that was undone");
        assert!(!is_linearizable(&[(0, NEVER, Write(1)), (1, 2, Read(1)), (3, 4, Write(2)), (5, 6, Read(1))]), "twice");
        assert!(
            !is_linearizable(&[(0, NEVER, Swap { from: 5, to: 6 }), (1, 2, Read(6))]),
            "a swap without its expected value"
        );
        assert!(
            !is_linearizable(&[(0, 1, Read(1)), (2, NEVER, Write(1))]),
            "a write that took effect before its invocation"
        );
    }

    #[test]
    fn finds_one_stale_read_in_long_history() {
        let mut rng = Rng::new(1);
        let mut value = 0;
        let mut history = vec![];
        for n in 1..=3000 {
            let time = 100 + 10 * n;
            let new = n as i64;
            let op = *rng.pick(&[Read(value), Write(new), Swap { from: value, to: new }, Mismatch(value - 1)]);
            value = op.apply_to(value).expect("the operation should be valid for the current value");
            let completed_at = if n % 700 == 0 { NEVER } else { time + rng.bits() % 30 };
            history.push((time - rng.bits() % 30, completed_at, op));
        }
        assert!(is_linearizable(&history));
        history.push((20_000, 20_001, Read(0)));
        assert!(!is_linearizable(&history));
    }
}
