#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("http_headers", opamp_server::fuzz::http_headers, input));
