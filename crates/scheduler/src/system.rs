//! What the scheduler asks of the operating system.
//!
//! A thread's nice value would not do for bulk work. The thread could not lower it again, and would starve beside other
//! processes, perhaps while it holds a lock.

use nix::time::{ClockId, clock_gettime};
use std::cell::Cell;
use std::time::Duration;

/// The time slice of bulk threads. Linux's default is at most 3 ms.
const LONG_SLICE: Duration = Duration::from_millis(5);

thread_local! {
    static HAS_LONG_SLICES: Cell<bool> = const { Cell::new(false) };
}

/// Returns the processor time of this process.
pub(crate) fn process_time() -> Duration {
    clock_gettime(ClockId::CLOCK_PROCESS_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

/// Returns the number of blocks that the calling thread has read from disks.
#[cfg(target_os = "linux")]
pub(crate) fn blocks_read() -> u64 {
    use nix::sys::resource::{UsageWho, getrusage};

    getrusage(UsageWho::RUSAGE_THREAD).map_or(0, |usage| usage.block_reads() as u64)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn blocks_read() -> u64 {
    0
}

/// Returns true if the calling thread does bulk work.
#[inline]
pub(crate) fn has_long_slices() -> bool {
    HAS_LONG_SLICES.get()
}

/// Gives the calling thread long time slices until it is dropped. Since Linux 6.12, a waking thread with a shorter
/// slice need not wait for the end of such a slice. The thread's share of the processor stays the same.
pub(crate) struct LongSlices(());

impl LongSlices {
    /// Returns `None` if the thread already has them.
    pub(crate) fn request() -> Option<LongSlices> {
        if HAS_LONG_SLICES.replace(true) {
            return None;
        }
        set_slice(LONG_SLICE);
        Some(LongSlices(()))
    }
}

impl Drop for LongSlices {
    fn drop(&mut self) {
        if HAS_LONG_SLICES.replace(false) {
            set_slice(Duration::ZERO);
        }
    }
}

/// Sets the calling thread's time slice, or the default for zero. It is only a hint, so errors are ignored.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "`sched_setattr` has no safe wrapper")]
fn set_slice(slice: Duration) {
    use nix::libc::{self, c_long};

    /// The first version of the kernel's `sched_attr`.
    #[repr(C)]
    #[derive(Default)]
    struct Attributes {
        size: u32,
        policy: u32,
        flags: u64,
        nice: i32,
        priority: u32,
        runtime: u64,
        deadline: u64,
        period: u64,
    }
    const THIS_THREAD: c_long = 0;
    const NO_FLAGS: c_long = 0;
    const NORMAL_POLICY: u32 = 0;
    /// Keeps new threads from inheriting the slice. It would also cost them a negative nice value.
    const RESET_ON_FORK: u64 = 1;

    let mut current = Attributes::default();
    let size = size_of::<Attributes>() as c_long;
    // SAFETY: the kernel writes at most `size` bytes, and all values of the fields are valid.
    let status = unsafe { libc::syscall(libc::SYS_sched_getattr, THIS_THREAD, &raw mut current, size, NO_FLAGS) };
    if status != 0 || current.policy != NORMAL_POLICY || current.nice < 0 {
        return;
    }
    let wanted = Attributes { size: size as u32, flags: RESET_ON_FORK, runtime: slice.as_nanos() as u64, ..current };
    // SAFETY: the kernel only reads the structure, whose first field is its size.
    unsafe { libc::syscall(libc::SYS_sched_setattr, THIS_THREAD, &raw const wanted, NO_FLAGS) };
}

#[cfg(not(target_os = "linux"))]
fn set_slice(_: Duration) {}
