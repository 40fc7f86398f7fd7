//! Feeds arbitrary bytes to `hayloft_gateway::api::s3::fuzzing::xml_bodies`.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| hayloft_gateway::api::s3::fuzzing::xml_bodies(bytes));
