#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("client", opamp::fuzz::client, input));
