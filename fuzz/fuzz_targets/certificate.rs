#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("certificate", opamp_operator::fuzz::certificate, input));
