//! Generates the OpAMP messages from `proto/`, without an installed `protoc`.

use std::{env, error::Error, fmt::Write as _, fs, path::Path};

use prost_types::{
    DescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["opamp/v1/opamp.proto"], ["proto"])?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("shapes.rs"), shapes(&descriptors)?)?;
    prost_build::Config::new().bytes(["."]).btree_map(["."]).compile_fds(descriptors)?;
    Ok(())
}

/// Returns the code that tells `src/cost.rs` which fields of each message are repeated, and which are messages.
fn shapes(descriptors: &FileDescriptorSet) -> Result<String, Box<dyn Error>> {
    let mut messages = Vec::new();
    for file in &descriptors.file {
        collect_messages(&format!(".{}", file.package()), &file.message_type, &mut messages);
    }
    let index_of = |name: &str| messages.iter().position(|(known, _)| known == name);
    let mut code = String::new();
    for (constant, message) in [("AGENT_TO_SERVER", "AgentToServer"), ("SERVER_TO_AGENT", "ServerToAgent")] {
        let index = index_of(&format!(".opamp.proto.v1.{message}")).ok_or("proto/ lacks a message of OpAMP")?;
        writeln!(code, "const {constant}: usize = {index};")?;
    }
    code.push_str("const SHAPES: &[&[Field]] = &[\n");
    for (name, message) in &messages {
        write!(code, "    // {name}\n    &[")?;
        for field in &message.field {
            let (number, is_repeated) = (field.number(), field.label() == Label::Repeated);
            if is_repeated && !matches!(field.r#type(), Type::Message | Type::String | Type::Bytes) {
                return Err(format!("src/cost.rs cannot count the packed elements of {name}.{}", field.name()).into());
            }
            let shape = index_of(field.type_name());
            write!(code, "Field {{ number: {number}, is_repeated: {is_repeated}, shape: {shape:?} }}, ")?;
        }
        code.push_str("],\n");
    }
    Ok(code + "];\n")
}

/// Adds messages with their full names. The entries of a map are nested messages.
fn collect_messages<'a>(prefix: &str, messages: &'a [DescriptorProto], all: &mut Vec<(String, &'a DescriptorProto)>) {
    for message in messages {
        let name = format!("{prefix}.{}", message.name());
        collect_messages(&name, &message.nested_type, all);
        all.push((name, message));
    }
}
