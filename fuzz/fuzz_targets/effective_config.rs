#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| opamp_operator::fuzz::effective_config(input));
