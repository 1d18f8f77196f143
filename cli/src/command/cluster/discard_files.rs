//! `dcache node discard-files`: gives up the persisted files that a node cannot read.

use super::node::find;
use dcache_app::App;
use dcache_app::confirm::Danger;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::{Style, clean, paint};

/// Deletes the unreadable files of the node called `name`, after confirmation.
pub async fn discard_files(app: &App, name: &str, is_dry_run: bool) -> Result<Exit> {
    let control = app.control()?;
    let status = control.cluster().await?;
    let node = find(&status, name)?;
    let shown = clean(name);

    // For a node that did not respond, the request below reports the error.
    if let Some(report) = &node.report {
        let Some(why) = report.disk.as_ref().and_then(|disk| disk.locked.as_ref()) else {
            app.out.status(&format!("{shown} has no unreadable files; nothing to do"));
            return Ok(Exit::Ok);
        };
        app.out.status(&format!("{shown} cannot read its persisted files: {}", clean(why)));
    }

    app.out.status(match status.nodes.len() {
        1 => "The node will load the files that are intact. The other keys will be lost.",
        _ => "Their partitions will be loaded from other nodes' files, which may be older, or will start empty.",
    });
    if is_dry_run {
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    app.confirm(&format!("Give up the unreadable files of {shown}?"), Danger::Severe(name), &app.target()?)?;
    control.discard_files(name).await?;
    app.out.status(&format!("{} the unreadable files of {shown} have been given up", paint(Style::Green, "✔")));
    app.out.next("dcache cluster status");
    Ok(Exit::Ok)
}
