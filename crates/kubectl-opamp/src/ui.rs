//! `ui`: forwards the port of the live page with kubectl, and opens the page.

use std::{process::ExitCode, time::Duration};

use anyhow::{Context as _, Result};
use tokio::{
    io,
    process::Command,
    signal::unix::{SignalKind, signal},
    time::sleep,
};

use crate::{
    cluster::Cluster,
    forwarding::{forward, free_port},
    terminal::{note, report, say},
};

const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(clap::Args)]
pub(crate) struct UiArguments {
    /// The port on this machine. Default: a free one.
    #[arg(long)]
    port: Option<u16>,
    /// Only print the address.
    #[arg(long)]
    no_browser: bool,
}

pub(crate) async fn run(arguments: &UiArguments, cluster: &Cluster<'_>) -> Result<ExitCode> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    // Dropping the future also ends kubectl, so that the port does not stay open.
    tokio::select! {
        result = serve(arguments, cluster) => result?,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(ExitCode::SUCCESS)
}

async fn serve(arguments: &UiArguments, cluster: &Cluster<'_>) -> Result<()> {
    let port = free_port(arguments.port).context("cannot listen on the port; choose another --port")?;
    let (pods, flags) = (cluster.of_operator(), cluster.flags());
    let mut forwarding = Ok(forward(&pods, port, &flags).await?);
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&flags).finish();
    let url = format!("http://127.0.0.1:{port}/?{query}");
    say(&url)?;
    note("The page is available until you press Ctrl-C.");
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    if !arguments.no_browser && Command::new(opener).arg(&url).process_group(0).spawn().is_err() {
        note("Cannot start a browser. Open the address yourself.");
    }
    loop {
        match forwarding {
            Ok(mut kubectl) => {
                io::copy(&mut kubectl.stdout.take().context("kubectl has no output")?, &mut io::sink()).await?;
                note("Lost the connection to the replica; connecting again.");
            }
            Err(error) => report(&error),
        }
        sleep(RETRY_DELAY).await;
        forwarding = forward(&pods, port, &flags).await;
    }
}
