//! `dcache namespace set`, `edit` and `delete`.
//!
//! The CLI previews a change with the server's own rules, in order to describe it. Only the server decides whether keys
//! would lose a protection. If it refuses for that reason, the CLI asks the operator and repeats the request.

use super::flags::{self, differences};
use super::persistence::await_persistence;
use super::{count_keys, find};
use crate::args::namespace::NamespaceSet;
use crate::command::cluster::layout::require_level;
use crate::command::cluster::spec_files;
use dcache_app::App;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, clean, paint};
use dcache_client::{Control, Error};
use dcache_protocol::LEVEL;
use dcache_protocol::apply::ApplyRequest;
use dcache_protocol::control::{ClusterStatus, ErrorCode, NamespaceStatus};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::namespace::{
    ClusterShape, DEFAULT, NamespaceChange, NamespaceDeclaration, NamespaceSpec, NamespaceSpecs, Pinning, Protection,
    merge,
};
use dcache_protocol::size::format_size;
use dcache_protocol::text::counted;

/// The namespaces before and after a change.
struct Preview {
    /// The cluster's status, unless the caller may not read it.
    status: Option<ClusterStatus>,
    before: NamespaceSpecs,
    after: NamespaceSpecs,
}

pub async fn set(app: &App, control: &Control, args: &NamespaceSet) -> Result<Exit> {
    let given = args.file.as_deref().map(spec_files::load_namespace).transpose()?;
    let name = match (&args.name, &given) {
        (Some(name), Some(given)) if *name != given.spec.name => {
            return Err(CliError::usage(format!(
                "the namespace is named {:?} in the file but {name:?} on the command line",
                given.spec.name
            )));
        }
        (Some(name), _) => name.clone(),
        (None, Some(given)) => given.spec.name.clone(),
        (None, None) => return Err(CliError::usage("no namespace specified").hint("pass a name, or a file with -f")),
    };

    let mut preview = Preview::load(control).await?;
    let declaration = match given {
        Some(declaration) => declaration,
        None => flags::declaration(preview.before.get(&name), &name, args)?,
    };
    let accepted = flags::reset_protections(args);
    preview.set(app, &declaration, &accepted)?;

    if !args.dry_run {
        return carry_out(app, control, &preview, &declaration, &accepted).await;
    }

    let differences = preview.differences(&name);
    if differences.is_empty() {
        app.out.status("nothing would change");
        return Ok(Exit::Ok);
    }

    try_on_server(control, ApplyRequest { namespaces: vec![declaration], ..ApplyRequest::default() }).await?;
    app.out.status(&format!("would {}: {}", preview.verb(&name), differences.join("; ")));
    Ok(if args.exit_code { Exit::Changes } else { Exit::Ok })
}

/// Opens the namespace in the user's editor, in the format of `namespace set -f`, then applies the changes.
pub async fn edit(app: &App, control: &Control, name: &str) -> Result<Exit> {
    let before = NamespaceDeclaration::from_spec(&find(control, name).await?.spec);
    let fields = before.to_file_fields().map_err(|error| CliError::failed(error.to_string()))?;
    let text = dcache_app::output::to_yaml(&fields).map_err(|error| CliError::failed(error.to_string()))?;
    let text = format!("# Namespace {name}. The fields are the flags of dcache namespace set.\n{text}");
    let Some(edited) = crate::edit::edit(&text, app.global.no_input)? else {
        app.out.status("nothing was changed");
        return Ok(Exit::Ok);
    };

    let changed = async {
        let declaration = spec_files::load_namespace(edited.path())?;
        if declaration.spec.name != name {
            return Err(CliError::usage(format!(
                "cannot rename the namespace to {:?}: namespace names cannot be changed",
                declaration.spec.name
            )));
        }

        let mut preview = Preview::load(control).await?;
        preview.set(app, &declaration, &[])?;
        carry_out(app, control, &preview, &declaration, &[]).await
    };

    match changed.await {
        Ok(exit) => Ok(exit),
        Err(error) => Err(error.hint(format!("your edits are saved in {}", edited.keep()?.display()))),
    }
}

pub async fn delete(app: &App, control: &Control, name: &str, is_dry_run: bool) -> Result<Exit> {
    let namespace = find(control, name).await?;
    let keys = count_keys(control, name).await?;
    let size = format_size(namespace.stats.memory_used_bytes);
    let what = format!("namespace {} with {} ({size})", clean(name), counted(keys, "key"));

    if name == DEFAULT {
        return Err(CliError::usage("namespace `default` cannot be deleted")
            .why("every key must belong to a namespace, and this one holds the keys that match no other"));
    }

    let mut preview = Preview::load(control).await?;
    preview.after = merge(&preview.before, &[], &[name.into()], preview.level());
    preview.check_consequences(app, &[])?;

    if is_dry_run {
        if keys > 0 && preview.changes_pins() {
            return Err(CliError::new(
                Exit::Conflict,
                format!("cannot delete {what}: it is pinned, so they would be lost"),
            ));
        }
        app.out.status(&format!("would delete {what}; its keys would move to the next matching namespace"));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    let question = format!("Delete {what}? Its keys will move to the next matching namespace.");
    app.confirm(&question, Danger::Moderate, &app.target()?)?;

    let status = preview.send(app, name, &[], async |accepted| control.delete_namespace(name, accepted).await).await?;
    await_persistence(app, control, preview.changes_persistence()).await?;
    app.out.status(&format!("{} namespace {} deleted", paint(Style::Green, "✔"), clean(name)));
    if app.out.is_machine() {
        app.out.object("Namespace", &status)?;
    }
    Ok(Exit::Ok)
}

/// Has the server check `request` against the existing keys without applying it. A caller who may only read skips that.
pub async fn try_on_server(control: &Control, request: ApplyRequest) -> Result<()> {
    match control.apply(&ApplyRequest { owner: "dry-run".into(), dry_run: true, ..request }).await {
        Err(Error::Api(error)) if error.code == ErrorCode::Forbidden => Ok(()),
        result => Ok(result.map(drop)?),
    }
}

async fn carry_out(
    app: &App,
    control: &Control,
    preview: &Preview,
    declaration: &NamespaceDeclaration,
    accepted: &[Protection],
) -> Result<Exit> {
    let name = &declaration.spec.name;
    let differences = preview.differences(name).join("; ");

    match differences.is_empty() {
        true => app.out.status(&format!("{name} is already up to date; nothing to do")),
        false => app.confirm_if_protected(&format!("{} {name} ({differences})?", preview.verb(name)))?,
    }

    let request = async |accepted: &[Protection]| control.set_namespace(declaration, accepted).await;
    let status = preview.send(app, name, accepted, request).await?;
    await_persistence(app, control, preview.changes_persistence()).await?;

    if !differences.is_empty() {
        app.out.status(&format!("{} {name}: {differences}", paint(Style::Green, "✔")));
    }
    for heir in preview.after.keys().filter(|heir| *heir != name) {
        let differences = preview.differences(heir);
        if !differences.is_empty() {
            app.out.status(&format!("  {heir}: {}", differences.join("; ")));
        }
    }

    if app.out.is_machine() {
        app.out.object("Namespace", &status)?;
    }
    Ok(Exit::Ok)
}

impl Preview {
    async fn load(control: &Control) -> Result<Preview> {
        let current = control.namespaces().await?;
        let before: NamespaceSpecs =
            current.iter().map(|known| (known.spec.name.clone(), known.spec.clone())).collect();

        Ok(Preview { status: control.cluster().await.ok(), after: before.clone(), before })
    }

    fn level(&self) -> u16 {
        self.status.as_ref().map_or(LEVEL, |status| status.level)
    }

    fn change(&self) -> NamespaceChange<'_> {
        NamespaceChange { before: &self.before, after: &self.after }
    }

    fn changes_pins(&self) -> bool {
        let pinning = |specs: &NamespaceSpecs| Pinning::new(specs.values(), &Default::default());

        pinning(&self.before) != pinning(&self.after)
    }

    fn changes_persistence(&self) -> bool {
        let persistence = |spec: &NamespaceSpec| (spec.persist, spec.replicas);

        self.change().transitions().iter().any(|keys| persistence(keys.from) != persistence(keys.to))
    }

    fn differences(&self, name: &str) -> Vec<String> {
        differences(self.before.get(name), &self.after[name])
    }

    fn verb(&self, name: &str) -> &'static str {
        if self.before.contains_key(name) { "change" } else { "create" }
    }

    /// Applies and validates `declaration`, and prints its warnings.
    fn set(&mut self, app: &App, declaration: &NamespaceDeclaration, accepted: &[Protection]) -> Result<()> {
        self.after = merge(&self.before, std::slice::from_ref(declaration), &[], self.level());

        let name = &declaration.spec.name;
        let before = self.before.get(name);
        let spec = &self.after[name];
        spec.check().map_err(|why| CliError::usage(format!("invalid settings for namespace {name}")).why(why))?;

        if let Some(shape) = self.status.as_ref().map(ClusterShape::of) {
            spec.check_fit(before, shape).map_err(CliError::usage)?;
            for warning in spec.warnings(before, shape) {
                warn(app, &warning);
            }
        }
        self.check_consequences(app, accepted)
    }

    /// Warns of the protections that keys would lose, and fails if some node could not check a change of the pins.
    fn check_consequences(&self, app: &App, accepted: &[Protection]) -> Result<()> {
        for loss in self.change().unnamed_losses().iter().filter(|loss| !accepted.contains(&loss.protection)) {
            warn(app, &loss.to_string());
        }

        match &self.status {
            Some(status) if self.changes_pins() => require_level(status, SAFE_DEFAULTS),
            _ => Ok(()),
        }
    }

    /// Sends a `request` for the namespace `name`. If keys would lose more than the `accepted` protections, asks the
    /// operator and sends it again.
    async fn send(
        &self,
        app: &App,
        name: &str,
        accepted: &[Protection],
        request: impl AsyncFn(&[Protection]) -> std::result::Result<NamespaceStatus, Error>,
    ) -> Result<NamespaceStatus> {
        let refusal = match request(accepted).await {
            Err(Error::Api(error)) if error.code == ErrorCode::LossNotAccepted => error,
            result => return Ok(result?),
        };

        let question = format!("Keys would lose protection ({}). Continue?", clean(&refusal.why.unwrap_or_default()));
        app.confirm(&question, Danger::Severe(name), &app.target()?)?;

        let losses = self.change().unnamed_losses();
        let accepted: Vec<Protection> = losses.iter().map(|loss| loss.protection).collect();
        Ok(request(&accepted).await?)
    }
}

fn warn(app: &App, warning: &str) {
    app.out.status(&format!("{} {}", paint(Style::Yellow, "▲"), clean(warning)));
}
