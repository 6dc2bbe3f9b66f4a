//! `validate`: runs the checks of the API server ([`schema`]) and of the operator ([`inputs`]) on files.

pub(crate) mod inputs;
pub(crate) mod manifest;
pub(crate) mod report;
mod schema;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, Result, ensure};

use self::{
    manifest::Manifest,
    report::{ReportFormat, StrictArgument, ValidationReport},
    schema::Schemas,
};

#[derive(clap::Args)]
pub(crate) struct ValidateArguments {
    /// Files, folders with their subfolders, or - for standard input.
    #[arg(short, long, required = true, num_args = 1.., value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// The format of the report.
    #[arg(short, long, default_value = "text")]
    output: ReportFormat,
    #[command(flatten)]
    strict: StrictArgument,
}

pub(crate) fn run(arguments: &ValidateArguments, namespace: Option<&str>) -> Result<ExitCode> {
    let mut report = validate(&read_all(&arguments.filename)?, namespace.unwrap_or("default"))?;
    report.strictness = arguments.strict.strictness();
    report.render(arguments.output).print()?;
    Ok(u8::from(report.fails()).into())
}

/// Returns the text of each file by its name.
pub(crate) fn read_all(paths: &[PathBuf]) -> Result<BTreeMap<String, String>> {
    let mut files = BTreeMap::new();
    paths.iter().try_for_each(|path| read(path, &mut files))?;
    Ok(files)
}

fn read(path: &Path, files: &mut BTreeMap<String, String>) -> Result<()> {
    let failed = || format!("cannot read {}", path.display());
    if path == Path::new("-") {
        files.insert("stdin".into(), io::read_to_string(io::stdin())?);
    } else if path.is_dir() {
        for entry in fs::read_dir(path).with_context(failed)? {
            let entry = entry.with_context(failed)?;
            let is_manifest = entry.path().extension().is_some_and(|it| it == "yaml" || it == "yml" || it == "json");
            if (is_manifest || entry.file_type()?.is_dir()) && !entry.file_name().to_string_lossy().starts_with('.') {
                read(&entry.path(), files)?;
            }
        }
    } else {
        let name = path.strip_prefix(".").unwrap_or(path).display().to_string();
        files.insert(name, fs::read_to_string(path).with_context(failed)?);
    }
    Ok(())
}

pub(crate) fn validate(files: &BTreeMap<String, String>, default_namespace: &str) -> Result<ValidationReport> {
    let (mut report, namespaces) = parse(files, default_namespace)?;
    for mut manifests in namespaces.into_values() {
        inputs::check(&mut manifests);
        report.diagnostics.extend(manifests.into_iter().flat_map(|manifest| manifest.diagnostics));
    }
    // A wrong path must not pass in CI.
    ensure!(report.objects + report.errors() > 0, "the files contain no resources of opamp.dev");
    report.diagnostics.sort();
    Ok(report)
}

/// Checks the schemas, and returns the objects by namespace.
pub(crate) fn parse<'a>(
    files: &'a BTreeMap<String, String>,
    default_namespace: &str,
) -> Result<(ValidationReport, BTreeMap<String, Vec<Manifest<'a>>>)> {
    let mut report = ValidationReport { files: files.keys().cloned().collect(), ..ValidationReport::default() };
    let (schemas, mut manifests) = (Schemas::new()?, Vec::new());
    for (file, text) in files {
        match Manifest::parse(file, text) {
            Ok(parsed) => manifests.extend(parsed),
            Err(diagnostic) => report.diagnostics.push(diagnostic),
        }
    }
    let mut namespaces: BTreeMap<String, Vec<Manifest<'_>>> = BTreeMap::new();
    for mut manifest in manifests {
        if manifest.is_opamp_resource() {
            report.objects += 1;
            schemas.check(&mut manifest.object).iter().for_each(|(path, message)| manifest.reject(path, message));
        }
        let namespace = manifest.object["metadata"]["namespace"].as_str().unwrap_or(default_namespace);
        namespaces.entry(namespace.into()).or_default().push(manifest);
    }
    Ok((report, namespaces))
}
