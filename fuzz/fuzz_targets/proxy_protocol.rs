#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| opamp_server::fuzz::proxy_protocol(input));
