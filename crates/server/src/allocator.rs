//! Makes the allocator give back memory that the process does not use.
//!
//! mimalloc keeps freed pages for a second, and takes new ones as transparent huge pages. Both save page faults, but
//! during bulk writes they hold hundreds of megabytes.
//!
//! A huge page makes the unused parts of the allocator's own pages resident, and each thread has such a page for each
//! size. They stay resident while any of their blocks is in use, so huge pages must end well before memory is scarce.
//!
//! Invariant: a process that is far from its limit keeps both.

/// An upper bound on the memory that huge pages waste in a node that writes to several groups.
const WASTE_BYTES: usize = 256 << 20;

/// Sets how soon mimalloc gives back freed memory. Its own environment variables take precedence.
#[expect(unsafe_code, reason = "mimalloc has no safe wrapper for this function")]
pub fn configure() {
    use libmimalloc_sys::{mi_option_allow_thp, mi_option_arena_purge_mult, mi_option_set_default};
    // SAFETY: `mi_option_set_default` takes no pointer and stores the value atomically.
    unsafe {
        // By default, mimalloc keeps freed pages for four seconds.
        mi_option_set_default(mi_option_arena_purge_mult, 1);
        // With the default of 2, even `mi_collect` gives back only whole huge pages.
        mi_option_set_default(mi_option_allow_thp, 1);
    }
}

/// Adapts the allocator to a process that has `resident` of its `total` bytes. Returns true if memory is scarce.
pub fn adapt(resident: usize, total: usize) -> bool {
    disable_huge_pages(!has_room_for_waste(resident, total));
    let is_scarce = resident > total / 2;
    if is_scarce {
        free_unused_pages();
    }
    is_scarce
}

fn has_room_for_waste(resident: usize, total: usize) -> bool {
    resident + WASTE_BYTES < total / 2
}

#[expect(unsafe_code, reason = "mimalloc has no safe wrapper for this function")]
fn free_unused_pages() {
    // SAFETY: `mi_collect` takes no pointer, may run on any thread at any time, and releases only pages without live
    // blocks. It does nothing on a thread that has never used mimalloc.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

#[cfg(target_os = "linux")]
fn disable_huge_pages(disable: bool) {
    use nix::sys::prctl::{get_thp_disable, set_thp_disable};
    static ALWAYS_DISABLED: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| get_thp_disable() != Ok(false));
    if !*ALWAYS_DISABLED && get_thp_disable() != Ok(disable) {
        // A sandbox may forbid this, which only costs memory.
        let _ = set_thp_disable(disable);
    }
}

#[cfg(not(target_os = "linux"))]
fn disable_huge_pages(_: bool) {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_budget_never_gets_huge_pages() {
        assert!(!has_room_for_waste(0, 512 << 20));
        assert!(!has_room_for_waste(300 << 20, 1 << 30));
        assert!(has_room_for_waste(3 << 30, 8 << 30));
    }
}
