#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| input_cost::run("redaction", opamp_operator::fuzz::redaction, input));
