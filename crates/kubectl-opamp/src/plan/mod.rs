//! `plan`: shows what applying files would do. It sends only `get` and `list` requests.
//!
//! [`observe`] reads the cluster, and [`overlay`] puts the files on top. The operator's [`forecast`] predicts the
//! result. [`view`] and [`differences`] describe it, and [`report`] formats it.

mod differences;
mod observe;
mod overlay;
mod plain_values;
mod report;
#[cfg(test)]
mod tests;
mod view;

use std::{collections::BTreeMap, path::PathBuf, process::ExitCode};

use anyhow::{Result, ensure};
use jiff::Timestamp;
use opamp_operator_core::forecast::{ClusterChange, forecast};

use self::report::{PlanFormat, PlanReport};
use crate::{
    cluster::{Cluster, ClusterArguments},
    validate::{parse, read_all, report::StrictArgument, validate},
};

#[derive(clap::Args)]
pub(crate) struct PlanArguments {
    /// Files, folders with their subfolders, or - for standard input.
    #[arg(short, long, required = true, num_args = 1.., value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// The format of the plan.
    #[arg(short, long, default_value = "text")]
    output: PlanFormat,
    /// List every agent whose offer changes.
    #[arg(long)]
    agents: bool,
    #[command(flatten)]
    strict: StrictArgument,
}

pub(crate) async fn run(arguments: &PlanArguments, cluster: &ClusterArguments) -> Result<ExitCode> {
    let files = read_all(&arguments.filename)?;
    let mut report = if cluster.is_configured() {
        plan(&files, &Cluster::connect(cluster).await?).await?
    } else {
        let validation = validate(&files, cluster.namespace.as_deref().unwrap_or("default"))?;
        let notes =
            vec!["No cluster is configured. Only the files were checked; the effect on agents is unknown.".into()];
        PlanReport { validation, notes, fleets: None }
    };
    report.validation.strictness = arguments.strict.strictness();
    if arguments.agents {
        report.fleets.iter_mut().flatten().for_each(|fleet| fleet.lines.append(&mut fleet.agents));
    }
    report.render(arguments.output).print()?;
    Ok(report.exit_code().into())
}

async fn plan(files: &BTreeMap<String, String>, cluster: &Cluster<'_>) -> Result<PlanReport> {
    let (mut validation, namespaces) = parse(files, cluster.namespace())?;
    let (mut change, mut notes) = (ClusterChange::default(), Vec::new());
    for (namespace, manifests) in namespaces {
        if let Some(stored) = observe::namespace(&namespace, &manifests, cluster, &mut notes).await? {
            validation.diagnostics.extend(stored.overlay(&namespace, manifests, &mut change)?);
        }
    }
    validation.diagnostics.sort();
    if validation.errors() > 0 {
        return Ok(PlanReport { validation, notes, fleets: None });
    }
    // A wrong path must not pass in CI.
    ensure!(validation.objects + change.fleets.len() > 0, "the files contain nothing that a fleet could use");
    observe::agents(&mut change, cluster, &mut notes).await?;
    observe::revisions(&mut change, cluster).await?;
    let now = Timestamp::now();
    let fleets =
        forecast(&change, now).iter().map(|(edit, result)| view::describe(edit, result, &validation, now)).collect();
    Ok(PlanReport { validation, notes, fleets: Some(fleets) })
}
