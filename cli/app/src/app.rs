//! The context that every command receives: global flags, output, and access to the selected cluster.

use crate::auth::profile::{Profiles, Target};
use crate::confirm::{Danger, confirm};
use crate::error::Result;
use crate::exit::Exit;
use crate::flags::{Format, Global};
use crate::output::{Output, Style, paint, show_bytes};
use dcache_client::{Control, Exchange};
use std::pin::Pin;
use std::time::Duration;

/// The global flags and output handle that are passed to every command.
#[derive(Clone, Debug)]
pub struct App {
    /// The global flags.
    pub global: Global,
    /// The handle for writing to stdout and stderr.
    pub out: Output,
}

impl App {
    /// Returns the cluster selected by the flags, the environment or the config file.
    pub fn target(&self) -> Result<Target> {
        Profiles::load()?.target(&self.global)
    }

    /// Returns a control API client for the selected cluster.
    pub fn control(&self) -> Result<Control> {
        let target = self.target()?;
        self.control_of(&target, &target.endpoints, self.global.timeout)
    }

    /// Returns a control API client for `endpoints`, using the selected cluster's credentials.
    pub fn control_at(&self, endpoints: &[String], timeout: Duration) -> Result<Control> {
        self.control_of(&self.target()?, endpoints, timeout)
    }

    /// Returns a control API client for `endpoints`, using the credentials of `target`. With `--verbose`, it logs each
    /// request.
    pub fn control_of(&self, target: &Target, endpoints: &[String], timeout: Duration) -> Result<Control> {
        let control = target.control(endpoints, timeout)?.scale_timeout(self.global.scales_timeout);
        if self.out.verbose == 0 {
            return Ok(control);
        }
        let out = self.out.clone();
        Ok(control.watched(move |exchange| trace(&out, exchange)))
    }

    /// Asks the user to confirm a dangerous action. In a protected context, the user must type the context's name.
    pub fn confirm(&self, question: &str, danger: Danger<'_>, target: &Target) -> Result<()> {
        confirm(&self.global, &self.out, question, danger, target.protected_name())
    }

    /// Asks for confirmation only in a protected context. Used by commands that overwrite or remove many keys, and
    /// that scripts otherwise run without `--yes`.
    pub fn confirm_if_protected(&self, question: &str) -> Result<()> {
        let target = self.target()?;
        if target.protected_name().is_some() { self.confirm(question, Danger::Moderate, &target) } else { Ok(()) }
    }
}

fn trace(out: &Output, exchange: &Exchange<'_>) {
    let ms = exchange.took.as_secs_f64() * 1000.0;
    let result = match exchange.response {
        Ok((status, body)) => format!("{status}, {} bytes", body.len()),
        Err(why) => why.to_string(),
    };
    out.trace(&format!("{} {}: {result}, {ms:.1} ms", exchange.method, exchange.url));
    // Never log the bodies of token requests, because the response contains the new API token or join token.
    if out.verbose > 1 && !exchange.url.ends_with("tokens") {
        let received = exchange.response.map_or(&[][..], |(_, body)| body);
        for (arrow, body) in [(">", exchange.sent), ("<", received)] {
            if !body.is_empty() {
                out.trace(&format!("{arrow} {}", show_bytes(body)));
            }
        }
    }
}

/// A running command.
///
/// The commands in other crates return boxed futures, because the body of an `async fn` is compiled in the crate that
/// polls it, and the CLI crate is optimised for size.
pub type CommandFuture<'a> = Pin<Box<dyn Future<Output = Result<Exit>> + 'a>>;

/// Writes a notice to stderr if this is a dev build. Stdout is the same in every build.
pub fn note_dev_build(out: &Output) {
    if let Some(notice) = dcache_base::DEV_BUILD_NOTICE {
        out.status(&paint(Style::Yellow, notice));
    }
}

/// Returns whether `-o help` was given, in which case a command describes its output instead of running.
pub fn is_describing(app: &App) -> bool {
    app.global.output.format == Format::Help
}
