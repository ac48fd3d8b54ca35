//! See [`atoll_storage::rows::fuzzing::key_encoding_properties_hold`].
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| atoll_storage::rows::fuzzing::key_encoding_properties_hold(data));
