#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("report", opamp_operator::fuzz::report, input));
