#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("token", opamp_operator::fuzz::token, input));
