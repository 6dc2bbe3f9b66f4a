#![no_main]

#[path = "../cost.rs"]
mod cost;

libfuzzer_sys::fuzz_target!(|input: &[u8]| cost::run("proxy_protocol", opamp_server::fuzz::proxy_protocol, input));
