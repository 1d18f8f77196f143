//! `dcache snapshot restore`: imports the keys in a snapshot's files into the cluster.

use super::files::Verified;
use crate::args::snapshot::SnapshotRestore;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::clean;
use dcache_app::{App, is_describing};
use dcache_node::snapshot::Opened;
use dcache_protocol::NamespaceSpec;
use dcache_protocol::namespace::{ClusterShape, DEFAULT, Inheritable, NamespaceDeclaration};
use dcache_transfer::args::OnConflict;
use dcache_transfer::import::{self, ImportFilter, SnapshotSource};

pub async fn restore(app: &App, args: &SnapshotRestore) -> Result<Exit> {
    if is_describing(app) {
        return import::describe(app);
    }

    let verified = Verified::open(app, &args.dir, &args.key.persist_key, false).await?;
    let snapshot = &verified.snapshot;
    let known = || snapshot.manifest.namespaces.iter().map(|spec| &*spec.name);
    if let Some(name) = args.namespace.as_deref().filter(|name| !known().any(|known| known == *name)) {
        return Err(CliError::no_such("namespace", name, known()));
    }

    if !args.partial {
        verified.require_whole()?;
    }
    if !args.dry_run {
        app.confirm_if_protected(&format!("Restore {}? {}", args.dir.display(), args.on_conflict.consequence()))?;
    }

    make_namespaces(app, args, snapshot).await?;

    let wanted = ImportFilter { replaces: args.on_conflict == OnConflict::Replace, ..ImportFilter::default() };
    let source = SnapshotSource::new(verified.snapshot, verified.files, args.namespace.clone()).into();
    import::run(app, source, wanted, (args.dry_run, args.from_start), ["restored", "would restore"]).await
}

/// Creates the snapshot's namespaces that the cluster lacks, with their saved settings. Existing namespaces are not
/// changed.
async fn make_namespaces(app: &App, args: &SnapshotRestore, snapshot: &Opened) -> Result<()> {
    let is_wanted = |spec: &&NamespaceSpec| {
        spec.name != DEFAULT && args.namespace.as_ref().is_none_or(|namespace| *namespace == spec.name)
    };
    let control = app.control()?;
    let there = match control.namespaces().await {
        Ok(there) => there,
        // A dry run can report the snapshot's contents without a cluster.
        Err(_) if args.dry_run => return Ok(()),
        Err(error) => return Err(error.into()),
    };

    // An enclosing namespace comes first, so that the others inherit from it again.
    let mut wanted: Vec<&NamespaceSpec> = snapshot.manifest.namespaces.iter().filter(is_wanted).collect();
    wanted.sort_by_key(|spec| spec.depth());

    for spec in wanted {
        let name = clean(&spec.name);
        if there.iter().any(|known| known.spec.name == spec.name) {
            continue;
        }
        if args.dry_run {
            app.out.status(&format!("would create namespace {name} with its saved settings"));
            continue;
        }

        let shape = ClusterShape::of(&control.cluster().await?);
        let adapted = spec.adapted_to(shape);
        if let Err(why) = adapted.check_fit(None, shape) {
            app.out.status(&format!("not creating {}; its keys go to the next matching namespace", clean(&why)));
            continue;
        }

        // The saved values apply, even if this cluster would pass other ones down.
        let omitted = adapted.persist.is_none().then_some(Inheritable::Persist).into_iter().collect();
        let declaration = NamespaceDeclaration { spec: adapted.clone(), omitted };

        control.set_namespace(&declaration, &[]).await.map_err(|error| {
            CliError::from(error)
                .hint(format!("namespace {name} does not exist and could not be created with its saved settings"))
                .hint(format!("create it manually first: dcache namespace set {name}"))
        })?;
        let except = if adapted == *spec {
            ""
        } else {
            ", except for replicas, min-in-sync and persist, which now fit this cluster"
        };
        app.out.status(&format!("created namespace {name} with its saved settings{except}"));
    }
    Ok(())
}
