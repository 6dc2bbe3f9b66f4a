#![no_main]

#[path = "../cost.rs"]
mod cost;

libfuzzer_sys::fuzz_target!(|input: &[u8]| cost::run("http_headers", opamp_server::fuzz::http_headers, input));
