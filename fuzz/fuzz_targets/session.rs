#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("session", opamp::fuzz::session, input));
