//! Counts the work that this thread does for statements. Unlike a clock, the counts are the same on every run.
//!
//! The unit is one step of the row evaluator, which takes about 100 ns. The other weights are rough estimates.

use std::cell::Cell;

/// The steps that take about a millisecond.
pub const MILLISECOND: u64 = 8192;
/// The steps after which a statement that was expected to be short leaves its connection's thread.
pub const MAX_INLINE: u64 = 2 * MILLISECOND;
/// The steps for parsing and binding a statement.
pub const BINDING: u64 = 1024;
/// The steps for planning a statement.
pub const PLANNING: u64 = 256;
/// The steps for a function that has worked long enough to check for an interrupt.
pub const INTERRUPT_CHECK: u64 = 256;
/// The steps for inserting, updating or deleting a row.
pub const ROW_CHANGE: u64 = 32;
/// The steps for one statement of a routine, apart from its expressions.
pub const ROUTINE_STATEMENT: u64 = 16;

const ROW_READ: u64 = 8;
const BYTES_PER_STEP: u64 = 32;

thread_local! {
    static STEPS: Cell<u64> = const { Cell::new(0) };
    static UNCHECKED_STEPS: Cell<u64> = const { Cell::new(0) };
    static ROWS_READ: Cell<u64> = const { Cell::new(0) };
}

/// Returns the steps of this thread so far. Only differences have a meaning, and they can wrap.
#[inline]
pub fn steps() -> u64 {
    STEPS.get()
}

/// Counts steps.
#[inline]
pub fn add_steps(steps: u64) {
    STEPS.set(STEPS.get().wrapping_add(steps));
}

/// Counts the steps of an operation that cannot check for an interrupt. The evaluator then checks sooner.
pub fn add_unchecked_steps(steps: u64) {
    add_steps(steps);
    UNCHECKED_STEPS.set(UNCHECKED_STEPS.get().saturating_add(steps));
}

/// Returns the sum of [`add_unchecked_steps`] since the last call.
#[inline]
pub fn take_unchecked_steps() -> u64 {
    UNCHECKED_STEPS.replace(0)
}

/// Counts the steps for reading or producing this many bytes.
#[inline]
pub fn add_bytes(bytes: usize) {
    add_steps(bytes as u64 / BYTES_PER_STEP);
}

/// Counts rows that were read from storage, and their steps.
#[inline]
pub fn add_rows_read(rows: u64) {
    ROWS_READ.set(ROWS_READ.get().wrapping_add(rows));
    add_steps(rows * ROW_READ);
}

/// Sets this thread's count of rows read, and returns the previous one.
pub fn replace_rows_read(rows: u64) -> u64 {
    ROWS_READ.replace(rows)
}
