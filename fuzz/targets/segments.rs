//! See [`atoll_storage::columns::fuzzing::segment_properties_hold`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| atoll_storage::columns::fuzzing::segment_properties_hold(data));
