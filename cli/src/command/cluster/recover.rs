//! `dcache cluster recover`: restores a quorum from the surviving nodes after most voters are permanently lost.

use crate::args::cluster::ClusterRecover;
use dcache_app::App;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, clean, paint};
use dcache_protocol::control::NodeStatus;

pub async fn recover(app: &App, args: &ClusterRecover) -> Result<Exit> {
    let control = app.control()?;
    let status = control.cluster().await?;
    if status.quorum {
        return Err(CliError::new(Exit::Conflict, "nothing to recover: the cluster has a quorum")
            .hint("to remove a permanently failed node: dcache cluster forget NAME"));
    }

    let names = |is_wanted: fn(&&NodeStatus) -> bool| -> String {
        let names: Vec<String> = status.nodes.iter().filter(is_wanted).map(|node| clean(&node.name)).collect();
        if names.is_empty() { "none".into() } else { names.join(", ") }
    };
    let lost = names(|node| !node.reachable);
    let here = clean(&status.reported_by);

    app.out.status(&format!(
        "{here} will become the leader, using its own view of the cluster; the other surviving nodes will \
             follow it."
    ));
    app.out.status(&format!("surviving: {}; unreachable: {lost}", names(|node| node.reachable)));
    app.out.status(
        "Data held only by the unreachable nodes will be lost. Make sure that they are stopped: if they \
             are still running elsewhere, they will keep serving clients.",
    );

    if args.dry_run {
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    app.confirm(&format!("Recover the cluster without {lost}?"), Danger::Severe(&status.name), &app.target()?)?;

    // Send the request only to the node named above. Do not fall back to another node if it has stopped responding.
    let result = app.control_at(&[control.endpoint()], app.global.timeout)?.recover().await?;

    app.out.status(&format!("{} {} is now the cluster's leader", paint(Style::Green, "✔"), clean(&result.node)));
    app.out.next("dcache cluster status        then, for each lost node: dcache cluster forget NAME");
    Ok(Exit::Ok)
}
