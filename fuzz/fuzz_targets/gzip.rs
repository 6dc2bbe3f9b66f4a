#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("gzip", opamp_server::fuzz::gzip, input));
