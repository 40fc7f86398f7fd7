//! Feeds arbitrary bytes to `hayloft_proto::transport::fuzzing::hello`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| hayloft_proto::transport::fuzzing::hello(bytes));
