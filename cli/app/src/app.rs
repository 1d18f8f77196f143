//! The context that every command receives: global flags, output, and access to the selected cluster.

use crate::auth::profile::{Profiles, Target};
use crate::confirm::{Danger, confirm};
use crate::error::Result;
use crate::flags::{Format, Global};
use crate::output::{Output, show_bytes};
use dcache_client::{Control, Exchange};
use std::time::Duration;

/// What every command is given.
#[derive(Clone, Debug)]
pub struct App {
    pub global: Global,
    pub out: Output,
}

impl App {
    pub fn target(&self) -> Result<Target> {
        Profiles::load()?.target(&self.global)
    }

    /// The control API of the cluster that is meant.
    pub fn control(&self) -> Result<Control> {
        let target = self.target()?;
        self.control_of(&target, &target.endpoints, self.global.timeout)
    }

    /// The control API at these endpoints of the cluster that is meant.
    pub fn control_at(&self, endpoints: &[String], timeout: Duration) -> Result<Control> {
        self.control_of(&self.target()?, endpoints, timeout)
    }

    /// The same, for another cluster than the selected one.
    pub fn control_of(&self, target: &Target, endpoints: &[String], timeout: Duration) -> Result<Control> {
        let control = target.control(endpoints, timeout)?.scale_timeout(self.global.scales_timeout);
        if self.out.verbose == 0 {
            return Ok(control);
        }
        let out = self.out.clone();
        Ok(control.watched(move |exchange| trace(&out, exchange)))
    }

    /// Asks before something dangerous; in a protected context by that context's name.
    pub fn confirm(&self, question: &str, danger: Danger<'_>, target: &Target) -> Result<()> {
        confirm(&self.global, &self.out, question, danger, target.protected_name())
    }
}

fn trace(out: &Output, exchange: &Exchange<'_>) {
    let ms = exchange.took.as_secs_f64() * 1000.0;
    let result = match exchange.response {
        Ok((status, body)) => format!("{status}, {} bytes", body.len()),
        Err(why) => why.to_string(),
    };
    out.trace(&format!("{} {}: {result}, {ms:.1} ms", exchange.method, exchange.url));
    // The answer to whoever makes a token, for a user or for a new node, has the token.
    if out.verbose > 1 && !exchange.url.ends_with("tokens") {
        let received = exchange.response.map_or(&[][..], |(_, body)| body);
        for (arrow, body) in [(">", exchange.sent), ("<", received)] {
            if !body.is_empty() {
                out.trace(&format!("{arrow} {}", show_bytes(body)));
            }
        }
    }
}

/// Whether only a description of the command's output is asked for.
pub fn is_describing(app: &App) -> bool {
    app.global.output == Format::Help
}
