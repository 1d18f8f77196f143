//! SIGINT, SIGTERM and SIGHUP handling for commands that must clean up or print a message before exiting.
//!
//! All other commands are terminated by the signal's default action.

use crate::error::Result;
use crate::exit::Exit;
use crate::os::is_signal_ignored;
use anyhow::Context as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// Whether the running command handles signals itself.
static IS_HANDLED: AtomicBool = AtomicBool::new(false);

/// Listeners for SIGINT, SIGTERM and SIGHUP, which replace the default action of terminating the process.
pub struct CliSignals {
    interrupt: Signal,
    terminate: Signal,
    /// The SIGHUP listener, or `None` if the signal is ignored, as it is under `nohup`.
    hangup: Option<Signal>,
}

impl CliSignals {
    /// Starts listening for the signals. The calling command becomes responsible for exiting when one arrives.
    pub fn listen() -> Result<CliSignals> {
        leave_to_command();
        CliSignals::new()
    }

    fn new() -> Result<CliSignals> {
        let interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
        let terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
        let hangup = match is_signal_ignored(SignalKind::hangup().as_raw_value()) {
            true => None,
            false => Some(signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?),
        };
        Ok(CliSignals { interrupt, terminate, hangup })
    }

    /// Waits for the next signal and returns the corresponding exit code.
    pub async fn next(&mut self) -> Exit {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => Exit::Interrupted,
            _ = self.terminate.recv() => Exit::Terminated,
            _ = hangup => Exit::Terminated,
        }
    }
}

/// Records that the running command handles signals itself, so that [`end_first_process`] does not exit on its behalf.
pub fn leave_to_command() {
    IS_HANDLED.store(true, Relaxed);
}

/// Makes signals terminate this process when it runs as PID 1, as in a container. Does nothing otherwise.
///
/// The kernel does not deliver unhandled signals to PID 1. The handler runs on its own thread, so that it works even
/// while the command is blocked.
pub fn end_first_process() -> Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot create the async runtime")?;
    let mut signals = {
        let _inside = runtime.enter();
        CliSignals::new()?
    };
    std::thread::spawn(move || {
        runtime.block_on(async {
            loop {
                let exit = signals.next().await;
                if !IS_HANDLED.load(Relaxed) {
                    std::process::exit(exit.code().into());
                }
            }
        });
    });
    Ok(())
}
